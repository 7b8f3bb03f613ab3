name: Bug
description: A wrong value, an error that does not help, or a loop that is refused without a good reason
body:
  - type: markdown
    attributes:
      value: Report security problems privately, as SECURITY.md describes. Remove tokens and private data from all that you paste.
  - type: textarea
    id: cell
    attributes:
      label: The cell or script
      description: Include the line with `%%remote`, and the lines that create its variables. Small, made-up data helps most.
      render: python
    validations:
      required: true
  - type: textarea
    id: outcome
    attributes:
      label: What happens
      description: Paste the whole output, with the card and the error.
      render: text
    validations:
      required: true
  - type: textarea
    id: plain
    attributes:
      label: What plain Python gives
      description: Run the same cell without the line with `%%remote`, if that is quick enough.
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: Paste the output of `rustray --version` and `python --version`, and the versions of the libraries in the cell.
      render: text
    validations:
      required: true
  - type: input
    id: place
    attributes:
      label: Where it runs
      description: Name your operating system, your front end, and the cluster.
      placeholder: Linux, JupyterLab 4, Slurm over ssh://
