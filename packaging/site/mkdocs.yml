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
      # search.js supplies the stop words and the stemmer.
      pipeline: [trimmer, stopWordFilter, stemmer]
      # The default of 1000 would let any heading outweigh the weights of pages in build.py.
      fields: {title: {boost: 3}}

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

# Pages that show a source file or a directory to which the manual links, and those that the index of commands lists.
not_in_nav: |
  /source/
  /commands/

# Paths are relative to docs/. `TOP_LEVEL_PAGES` in build.py names the pages that are elsewhere in the repository.
nav:
  - Guides:
      - README.md
      - Overview and installation: overview.md
      - Português: overview.pt-BR.md
      - Labs:
          - Tutorial: tutorial.md
          - jobs.md
          - software.md
          - python.md
          - gpus.md
          - workflows.md
          - labs.md
          - how-do-i.md
          - Example study: study.md
      - Administration:
          - operations.md
          - monitoring.md
          - security.md
          - upgrading.md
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
      - Commands: commands/README.md
      - reference/glossary.md
      - reference/errors.md
      - reference/migrating.md
      - platforms.md
      - benchmarks.md
      - Running jobs:
          - Jobs: reference/jobs.md
          - Batches, files and pipelines: reference/each.md
          - Projects: reference/project.md
          - Incremental runs: reference/update.md
          - Undo: reference/undo.md
          - Job environment: reference/environment.md
          - Software: reference/software.md
          - Python: reference/python.md
          - GPUs and preemption: reference/gpus.md
          - Slurm: reference/slurm.md
          - Snakemake: reference/snakemake.md
          - Recipes: reference/recipes.md
      - Sharing machines:
          - Labs and circles: reference/labs.md
          - Lending: reference/lending.md
          - Sandbox: reference/confinement.md
      - Administration:
          - Operations: reference/operations.md
          - Monitoring: reference/monitoring.md
          - Metrics: reference/metrics.md
          - Notifications: reference/events.md
          - Usage reports: reference/usage.md
          - Security: reference/security.md
      - Services and APIs:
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
      - Jobs:
          - protocol/jobs.md
          - protocol/gpus.md
          - protocol/batches.md
          - protocol/files.md
          - protocol/output.md
          - protocol/series.md
          - protocol/setup.md
          - protocol/terminal.md
          - protocol/observation.md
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
