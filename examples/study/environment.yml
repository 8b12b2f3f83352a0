channels: [conda-forge]
dependencies:
  - python=3.13
  - scikit-learn=1.9
  # Every worker gets these packages, so leave out Qt and MKL, which are large.
  - matplotlib-base=3.11
  - libblas=*=*openblas
