# ruff: noqa: F821
from pathlib import Path

import yaml
from counting import count
from snakemake.shell import shell

counts = count(Path(snakemake.input.words).read_text() * snakemake.config["factor"])
size = len(Path(__file__).with_name("merge.sh").read_text())
Path(snakemake.output[0]).write_text(yaml.safe_dump({snakemake.params.unit: counts, "size": size}))
shell("echo {snakemake.rule} >> {snakemake.output}")
