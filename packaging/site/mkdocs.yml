# The manual as a site. `.ci/site` builds it, from a copy of the pages that build.py prepares.
site_name: mutirão
# Links must name files, because a browser that opens the site from disk does not look for index.html.
use_directory_urls: false

theme:
  name: material
  # The theme's fonts would be loaded from another host.
  font: false
  features: [navigation.sections, navigation.tabs, navigation.top, search.highlight, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal, accent: teal}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal, accent: teal}

extra:
  generator: false
  polyfills: [assets/search.js]
extra_css: [assets/manual.css]

plugins:
  - search:
      # Hyphens separate words, except inside an option such as --output-dir.
      separator: '[\s,:;!=\[\]()"`/]+|(?<!--\w[\w-]*)-|\.(?!\d)|&[lg]t;'
      # Queries match prefixes, so with a stemmer, "upgrade" would not find "upgrad".
      pipeline: [trimmer, stopWordFilter]
      # The default of 1000 would let any heading outweigh the weights of pages in build.py.
      fields: {title: {boost: 30}}

markdown_extensions:
  - tables
  - sane_lists
  - pymdownx.superfences
  - toc:
      permalink: true
      # The same anchors as on GitHub.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# Pages that show a source file or a directory to which the manual links.
not_in_nav: /source/

# Paths are relative to docs/. `TOP_LEVEL_PAGES` in build.py names the pages that are elsewhere in the repository.
nav:
  - Guides:
      - README.md
      - Getting started:
          - Overview and installation: overview.md
          - Tutorial: tutorial.md
          - concepts.md
          - Example study: study.md
          - coming-from.md
          - troubleshooting.md
          - Português: overview.pt-BR.md
      - Running jobs:
          - project.md
          - jobs.md
          - gpus.md
          - preemption.md
          - each.md
          - terminal.md
          - update.md
          - undo.md
          - software.md
          - conda.md
          - python.md
          - machine-learning.md
          - snakemake.md
          - recipes.md
      - Machines and labs:
          - labs.md
          - circles.md
          - slurm.md
          - lending.md
          - confinement.md
      - Administration:
          - operations.md
          - monitoring.md
          - usage.md
          - security.md
          - compatibility.md
          - changelog.md
      - Services and APIs:
          - cluster.md
          - services.md
          - apps.md
          - proxy.md
          - http.md
          - library.md
  - Classroom:
      - lessons/README.md
      - lessons/peer.md
      - lessons/bully.md
      - lessons/voter.md
      - lessons/failures.md
      - lessons/sprint-1.md
      - lessons/sprint-2.md
      - lessons/sprint-2.1.md
      - lessons/sprint-3.md
      - lessons/sprint-4.md
      - lessons/demo.md
      - classroom.md
      - Português:
          - lessons/pt-BR/README.md
          - lessons/pt-BR/peer.md
          - lessons/pt-BR/bully.md
          - lessons/pt-BR/voter.md
          - lessons/pt-BR/failures.md
          - lessons/pt-BR/sprint-1.md
          - lessons/pt-BR/sprint-2.md
          - lessons/pt-BR/sprint-2.1.md
          - lessons/pt-BR/sprint-3.md
          - lessons/pt-BR/sprint-4.md
          - lessons/pt-BR/demo.md
  - Reference:
      - commands.md
      - platforms.md
      - benchmarks.md
      - Rules and limits:
          - Jobs: reference/jobs.md
          - Batches, files and pipelines: reference/each.md
          - Incremental runs: reference/update.md
          - Python: reference/python.md
          - Labs and circles: reference/labs.md
          - Slurm: reference/slurm.md
          - Lending: reference/lending.md
          - Sandbox: reference/confinement.md
          - Operations: reference/operations.md
          - Monitoring: reference/monitoring.md
          - Notifications: reference/events.md
          - Security: reference/security.md
          - Cluster coordination: reference/cluster.md
          - Services: reference/services.md
          - Apps: reference/apps.md
          - Proxy: reference/proxy.md
          - HTTP and MQTT: reference/http.md
          - Classroom tools: reference/classroom.md
  - Protocol:
      - protocol/README.md
      - protocol/examples.md
      - protocol/auth.md
      - protocol/causes.md
      - protocol/older-nodes.md
      - Jobs:
          - protocol/jobs.md
          - protocol/gpus.md
          - protocol/batches.md
          - protocol/files.md
          - protocol/output.md
          - protocol/series.md
          - protocol/setup.md
          - protocol/terminal.md
          - protocol/copies.md
          - protocol/inner-calls.md
      - Lending:
          - protocol/slots.md
          - protocol/loans.md
      - Cluster:
          - protocol/joining.md
          - protocol/gossip.md
          - protocol/agreement.md
          - protocol/values.md
          - protocol/broadcast.md
          - protocol/fleet.md
          - protocol/control.md
          - protocol/history.md
          - protocol/monitoring.md
      - Classroom:
          - protocol/2026-2.md
          - protocol/variants.md
          - protocol/supervisor.md
  - Contributing:
      - contributing/README.md
      - contributing/architecture.md
      - contributing/testing.md
      - contributing/formats.md
      - contributing/benchmarks.md
