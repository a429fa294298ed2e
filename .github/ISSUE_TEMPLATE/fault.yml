name: Fault
description: A wrong number, a hang, a crash or an unclear error
body:
  - type: textarea
    id: what
    attributes:
      label: What happened?
      description: Say also what the same command does without seqsync.
    validations:
      required: true
  - type: textarea
    id: command
    attributes:
      label: Command and script
      description: Give the command with its SEQSYNC_ variables, and a small script or the trainer's name and version.
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: Output
      description: Paste the first error and all lines that mention seqsync. For a hang, add the output of `seqctl jobs`. Remove secrets first.
      render: text
  - type: textarea
    id: versions
    attributes:
      label: Versions and hardware
      description: Paste the output of `seqctl version` and of `python -m torch.utils.collect_env`.
      render: text
    validations:
      required: true
