# A group, and a pipe.
# here: produce consume
rule merge:
    input: "a.upper", "b.upper", "piped.txt"
    output: "all.txt"
    shell: "cat {input} > {output}"

rule sort:
    input: "data/{name}.txt"
    output: temp("{name}.sorted"), touch("{name}.done")
    group: "sample"
    shell: "sort {input} > {output[0]}"

rule upper:
    input: "{name}.sorted", "{name}.done"
    output: "{name}.upper"
    group: "sample"
    shell: "cat {input} | tr a-z A-Z > {output}"

rule produce:
    output: pipe("stream")
    shell: "seq 5 > {output}"

rule consume:
    input: "stream"
    output: "piped.txt"
    shell: "tac < {input} > {output}"
