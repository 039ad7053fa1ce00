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
  features: [navigation.tabs, navigation.sections, navigation.indexes, navigation.top, navigation.footer, content.code.copy, search.highlight, toc.follow]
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

nav:
  - Home: index.md
  - Tutorial: tutorial.md
  - Gallery: gallery.md
  - How to:
      - how-to/index.md
      - Which compressor, which defence: how-to/choose.md
      - Add it to your app: integration.md
      - Unequal nodes: roster.md
      - Train a large model: how-to/large-models.md
      - Privacy: privacy.md
      - Trust a sample of your own: how-to/trusted-root.md
      - Deploy: deployment.md
      - A deployment with a compressed downlink: downlink-deployment.md
      - "Operate: a runbook": how-to/operate.md
      - Send metrics elsewhere: how-to/write-a-sink.md
      - Choose a compressor: how-to/choose-a-compressor.md
      - Pack the model on its way down: downlink.md
      - Decide about rejected replies: policy.md
      - Go on without slow nodes: arrivals.md
      - Stop and go on: checkpoints.md
      - Use your own model and data: how-to/own-model-and-data.md
      - Write a compressor: how-to/write-a-compressor.md
      - Write an attack: how-to/write-an-attack.md
      - Write a strategy or a filter: how-to/write-a-strategy.md
      - Run on a Ray cluster: how-to/ray-cluster.md
      - Use a GPU: how-to/use-a-gpu.md
  - Reference:
      - reference/index.md
      - Settings: reference/settings.md
      - Scenario files: scenarios.md
      - Problems, data and models: problems.md
      - Command line: reference/command-line.md
      - The report: report.md
      - Results: results.md
      - Compressors, measured: compressors.md
      - Filters and rules: filters.md
      - Attacks: attacks.md
      - Hostile replies: hostile-replies.md
      - Wire format: wire-format.md
      - Changelog: changelog.md  # docs/site/hooks.py takes it from the root of the repository
      - API:
          - flwr_robustcomp: reference/api/flwr_robustcomp.md
          - clients: reference/api/clients.md
          - strategies: reference/api/strategies.md
          - compressors: reference/api/compressors.md
          - filters: reference/api/filters.md
          - observers: reference/api/observers.md
          - simulations: reference/api/simulations.md
          - problems: reference/api/problems.md
          - attacks: reference/api/attacks.md
          - report: reference/api/report.md
          - theory: reference/api/theory.md
          - downlink: reference/api/downlink.md
          - wire: reference/api/wire.md
          - settings: reference/api/settings.md
          - checkpoints: reference/api/checkpoints.md
          - testing: reference/api/testing.md
  - Explanation:
      - explanation/index.md
      - Paper to code: paper-to-code.md
      - Algorithms: algorithms.md
      - Theory: theory.md
      - The bounds, searched: theory-searched.md
      - Threat model: threat-model.md
      - The spectral filter: explanation/spectral-filter.md
      - How far attacks go: explanation/attacks.md
      - Architecture: architecture.md
      - Performance: performance.md
      - The figures: figures.md
      - What this is not: what-this-is-not.md
      - Compared with others: explanation/compared.md
      - Decisions: adr/*
