name: GPU report
description: The result of seqsync-compare or of deploy/test gpu on real GPUs, whether good or bad
body:
  - type: markdown
    attributes:
      value: |
        After `export PYTORCH_CUDA_ALLOC_CONF=expandable_segments:True`,
        run `seqsync-compare --split 2 --report report.json -- YOUR COMMAND`. The report has no samples, paths or secrets.
        Or run `deploy/test gpu` in a clone, and name that as the trainer below.
  - type: input
    id: hardware
    attributes:
      label: GPUs, nodes and links
      description: For example, 8 H100s on one node, with NVLink.
    validations:
      required: true
  - type: input
    id: job
    attributes:
      label: Trainer, model and length of the samples
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Report
      description: Attach report.json or out/gpu-report.json. If the command has failed before writing it, paste the error.
    validations:
      required: true
  - type: textarea
    id: check
    attributes:
      label: Check of the hardware
      description: If you can, paste the output of `torchrun --nproc-per-node 2 -m seqsync.torch.check`.
      render: text
