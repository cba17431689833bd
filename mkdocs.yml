# The manual as a site: `mkdocs serve`, or `mkdocs build --strict`, which fails on a broken link and on a page that `nav` lacks.
# The pages are also read as plain files in the repository, so they link by relative paths: to files below docs/, and to functions (see the hook).
site_name: shoalfs
site_dir: build/site
use_directory_urls: false # the built site works from a local directory, too
theme:
  name: readthedocs
  highlightjs: false # it would be loaded from the internet
markdown_extensions: # numbered steps with code blocks between them, as GitHub shows them
  - sane_lists
  - pymdownx.superfences
  - pymdownx.highlight:
      use_pygments: false
hooks:
  - docs/source_links.py
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
exclude_docs: |
  /*.py
  __pycache__/
not_in_nav: |
  /decisions/0*.md
nav:
  - Home: README.md
  - Guide:
      - Installing: guide/install.md
      - Tutorial: guide/tutorial.md
      - Bringing data in and out: guide/sync.md
      - Training on a mount: guide/mount.md
      - Python and fsspec: guide/python.md
      - PyTorch and TensorFlow: guide/pytorch.md
      - Checkpoints: guide/checkpoints.md
      - Hugging Face: guide/hugging_face.md
      - Snapshots: guide/snapshots.md
      - Removed files: guide/trash.md
      - What has changed: guide/changes.md
      - Frozen data sets: guide/datasets.md
      - A cache on the node's disk: guide/node_cache.md
      - Why a job waits: guide/profile.md
      - Measuring a filesystem: guide/bench.md
      - Caches for inference: guide/caches.md
      - S3: guide/s3.md
      - Hot and cold data: guide/tiers.md
  - Operations:
      - What to buy: operations/sizing.md
      - Running a cluster: operations/cluster.md
      - Several filesystems: operations/filesystems.md
      - Services: operations/services.md
      - Your own certificates: operations/own_pki.md
      - Access control: operations/access.md
      - Moving in from NFS: operations/moving_in.md
      - A week in a lab: operations/lab.md
      - Quotas: operations/quotas.md
      - Sharing a cluster between teams: operations/teams.md
      - Pools and erasure coding: operations/erasure.md
      - Object stores: operations/object_store.md
      - Kubernetes: operations/kubernetes.md
      - Crashes and upgrades of a mount: operations/holder.md
      - Exporting over NFS: operations/nfs.md
      - Several network ports: operations/ports.md
      - RDMA: operations/rdma.md
      - The web page: operations/ui.md
      - Monitoring: operations/monitoring.md
      - Backup and restore: operations/backup.md
      - A second site: operations/second_site.md
      - Checking and repairing: operations/fsck.md
      - Troubleshooting: operations/troubleshooting.md
  - Reference:
      - Commands: reference/commands.md
      - Configuration: reference/configuration.md
      - Durability: reference/durability.md
      - Timeouts: reference/timeouts.md
      - POSIX: reference/posix.md
      - Performance: reference/performance.md
      - Inference and MLPerf: reference/programs.md
      - Scale: reference/scale.md
      - Changelog: changelog.md
  - Internals:
      - The life of a file: internals/tour.md
      - Architecture: internals/architecture.md
      - Data path: internals/data_path.md
      - Read path: internals/read_path.md
      - Leases: internals/leases.md
      - Steps: internals/steps.md
      - Sharing: internals/sharing.md
      - Readers: internals/readers.md
      - Snapshots: internals/snapshots.md
      - Mirrors: internals/mirrors.md
      - Space: internals/space.md
      - The leader in a large cluster: internals/leader_load.md
      - Native extension: internals/native.md
      - Replicated log: internals/raft.md
      - Chunk store: internals/chunk_store.md
      - Redundancy: internals/redundancy.md
      - Transport: internals/transport.md
      - Methods: internals/methods.md
      - Formats: internals/formats.md
      - Testing: internals/testing.md
      - Contributing: contributing.md
      - Design decisions: decisions/README.md
