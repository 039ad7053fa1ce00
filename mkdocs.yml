# The documentation site: `make docs` builds it, `make docs-serve` shows it while you write. It asks nothing of any network.
site_name: flwr_robustcomp
site_description: Byzantine-robust, communication-efficient federated learning as a Flower plugin
docs_dir: docs
strict: true
exclude_docs: |
  /site/*.py
hooks: [docs/site/hooks.py]
watch: [flwr_robustcomp]

theme:
  name: material
  font: false  # the reader's own fonts: none is fetched
  icon: { logo: material/filter-variant }
  features: [navigation.sections, navigation.top, navigation.footer, content.code.copy, search.highlight, toc.follow]
  palette:
    - media: "(prefers-color-scheme)"
      primary: indigo
      toggle: { icon: material/brightness-auto, name: As the system }
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: { icon: material/weather-sunny, name: Light }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: { icon: material/weather-night, name: Dark }
extra: { generator: false }
extra_css: [site/site.css]
extra_javascript: [site/tables.js]

plugins:
  search: {}
  offline: {}
  mkdocstrings:
    handlers:
      python:
        paths: [.]
        options:
          docstring_style: numpy
          docstring_section_style: list
          extensions: [docs/site/docstrings.py]
          filters: public
          members_order: source
          show_root_heading: true
          show_root_full_path: false
          show_source: false
          show_signature_annotations: true
          separate_signature: true
          signature_crossrefs: true
          show_symbol_type_heading: true
          show_symbol_type_toc: true
          summary: { classes: true, functions: true, attributes: true }
          merge_init_into_class: true
          heading_level: 1
          show_if_no_docstring: false

markdown_extensions:
  admonition: {}
  attr_list: {}
  md_in_html: {}
  tables: {}
  toc: { permalink: true }
  pymdownx.arithmatex: { generic: true }  # docs/site/maths.py renders the formulas
  pymdownx.highlight: { anchor_linenums: false }
  pymdownx.superfences: {}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:  # docs/site/hooks.py adds the pages that are outside docs/
  - Home: index.md
  - Guide:
      - guide/start.md
      - guide/bits.md
      - guide/defence.md
      - guide/deploy.md
      - guide/simulate.md
      - guide/troubleshooting.md
      - guide/results.md
      - guide/upgrade.md
  - Reference:
      - Settings: [reference/settings.md, reference/components.md, reference/scenarios.md, reference/command-line.md]
      - In an app:
          - reference/installation.md
          - reference/integration.md
          - reference/strategies.md
          - reference/privacy.md
      - In a deployment: [reference/deployment.md, reference/operations.md, reference/findings.md]
      - In a study: [reference/trial.md, reference/simulation.md, reference/extending.md]
      - How it works:
          - reference/codec.md
          - reference/defence.md
          - reference/threat-model.md
          - reference/theory.md
          - reference/wire-format.md
          - reference/glossary.md
      - API:
          - flwr_robustcomp: reference/api/flwr_robustcomp.md
          - clients: reference/api/clients.md
          - strategies: reference/api/strategies.md
          - stages: reference/api/stages.md
          - compressors: reference/api/compressors.md
          - filters: reference/api/filters.md
          - observers: reference/api/observers.md
          - simulations: reference/api/simulations.md
          - problems: reference/api/problems.md
          - attacks: reference/api/attacks.md
          - theory: reference/api/theory.md
          - checkpoints: reference/api/checkpoints.md
          - testing: reference/api/testing.md
  - Benchmarks:
      - Overview: benchmarks/index.md
      - benchmarks/bits.md
      - benchmarks/accuracy.md
      - benchmarks/speed.md
  - Project: [contributing/index.md, contributing/architecture.md, changelog.md]
