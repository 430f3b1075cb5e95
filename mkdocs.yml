# The documentation as a site: `make docs`.
site_name: redbolt
site_description: Distributed locks for Python on Redis, Valkey and ZooKeeper
docs_dir: docs
site_dir: build/site
strict: true
hooks: [docs/site.py]
exclude_docs: site.py
extra_css: [site.css]

theme:
  name: material
  font: false  # nothing is loaded from other hosts
  features: [navigation.sections, navigation.top, content.code.copy, search.suggest, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}

plugins: [search]
markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}}

nav:
  - Start: index.md
  - 简体中文: README.zh-CN.md
  - Use a lock:
      - which-lock.md
      - choosing.md
      - locks.md
      - transactions.md
      - redlock.md
      - leases.md
      - waiting.md
      - asyncio.md
      - decorator.md
      - jobs.md
      - idempotent.md
      - leader.md
      - command-line.md
  - More types:
      - reentrant.md
      - read-write.md
      - fair.md
      - semaphores.md
      - multi.md
      - redisson.md
      - zookeeper.md
  - Run it:
      - installing.md
      - connecting.md
      - high-availability.md
      - servers.md
      - permissions.md
      - monitoring.md
      - errors.md
      - recipes.md
      - testing.md
      - examples.md
      - compat.md
  - Background:
      - guarantees.md
      - performance.md
      - how-it-works.md
      - CONTRIBUTING.md
      - CHANGELOG.md
