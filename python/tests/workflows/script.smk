# Scripts with a module beside them, an installed package, and the configuration.
config["factor"] = 3

rule bash:
    input: "counts.yaml", "plain.txt"
    output: "all.txt"
    script: "scripts/merge.sh"

rule python:
    input: words="data/a.txt"
    output: "counts.yaml"
    params: unit="pieces"
    script: "scripts/count.py"

rule command:
    input: "data/a.txt"
    output: "plain.txt"
    shell: "python scripts/counting.py < {input} > {output}"
