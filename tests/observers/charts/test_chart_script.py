"""The script of the charts is built once for each user."""

from types import SimpleNamespace

import pytest

from flwr_robustcomp.observers.charts import canvas as library


@pytest.fixture
def converter(tmp_path, monkeypatch):
    def bundle(entry):
        converter.builds += 1
        return f"// {converter.__version__}\nscript"

    converter = SimpleNamespace(__version__="1", builds=0, javascript_bundle=bundle)
    monkeypatch.setattr(library, "converter", lambda: converter)
    monkeypatch.setenv("FLWR_HOME", str(tmp_path / "home"))
    return converter


def test_it_is_built_again_only_for_another_version_or_a_damaged_file(converter, tmp_path):
    assert [library._bundle(), library._bundle(), converter.builds] == ["// 1\nscript", "// 1\nscript", 1]
    (file,) = tmp_path.rglob("*.js")
    file.write_bytes(file.read_bytes()[:-1])
    assert [library._bundle(), library._bundle(), converter.builds] == ["// 1\nscript", "// 1\nscript", 2]
    converter.__version__ = "2"
    assert library._bundle() == "// 2\nscript"


def test_it_needs_no_home_that_can_be_written(converter, tmp_path):
    (tmp_path / "home").write_text("a file")
    assert library._bundle() == "// 1\nscript"
