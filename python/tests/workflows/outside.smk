# Paths that only this machine has.
# here: absolute optional parent own_path
rule all:
    input: "absolute", "optional", "parent", "own_path"

rule absolute:
    input: os.path.abspath("data/a.txt")
    output: "absolute"
    shell: "cat {input} > {output}"

rule optional:
    output: "optional"
    shell: "ls {workflow.basedir}/data > {output} || true"

rule parent:
    output: "parent"
    shell: "ls ../project/data > {output} || true"

rule own_path:
    input: "data/a.txt"
    output: "own_path"
    shell: "realpath {input} > {output}"
