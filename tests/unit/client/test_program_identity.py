"""The notebook in the command line of a batch runner."""

import pytest

from rustray._client.program_identity import notebook_in


@pytest.mark.parametrize(
    ("command", "notebook"),
    [
        ("python /bin/papermill a.ipynb out.ipynb -p n 1", "a.ipynb"),
        ("python -m papermill -p source b.ipynb a.ipynb -", "a.ipynb"),
        ("python -m papermill --cwd other a.ipynb out.ipynb", ""),
        ("python /bin/jupyter-execute --inplace a.ipynb", "a.ipynb"),
        ("python /bin/jupyter-execute a.ipynb b.ipynb", ""),
        ("python /bin/jupyter-nbconvert --execute --output b.ipynb a.ipynb", "a.ipynb"),
        ("/envs/papermill/python /envs/papermill/jupyter-lab a.ipynb", ""),
        ("python /bin/jupyter-lab papermill-demo.ipynb", ""),
    ],
)
def test_only_a_certain_file_counts(command: str, notebook: str) -> None:
    assert notebook_in(command.split()) == notebook
