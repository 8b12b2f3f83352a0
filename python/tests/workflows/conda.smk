# A program that exists only in the environment.
rule count:
    input: words="greeting.txt"
    output: "counts.yaml"
    params: unit="pieces"
    conda: "environment.yaml"
    script: "scripts/count.py"

rule greet:
    input: "data/a.txt"
    output: "greeting.txt"
    conda: "environment.yaml"
    shell: "(greet; cat {input}) > {output}"

config["factor"] = 1
