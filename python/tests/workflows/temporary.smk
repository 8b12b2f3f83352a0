# Temporary outputs, scratch files, and a by-product.
# lab: the by-product of the first run goes along.
rule unpack:
    input: "work/a.gz"
    output: "a.txt"
    shell: "gzip -dc {input} > {output}"

rule pack:
    input: "data/a.txt"
    output: temp("work/a.gz")
    shell: "t=$(mktemp); sort {input} > $t; gzip -nc $t > scratch; mv scratch {output}; touch {output}.$(wc -c < $t); rm $t"
