# Absolute paths, and paths that only this machine has.
# here: beside
rule all:
    input: "absolute", "optional", "parent", "own_path", "beside", "unused", "nested/up", os.path.abspath("written")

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

rule beside:
    output: "beside"
    shell: "ls ../channel > {output} || true"

rule unused:
    output: "unused"
    params: os.path.abspath("../channel")
    shell: "t=/tmp/scratch-$$-$RANDOM; mkdir $t; echo {params} > $t/x; cat $t/x > {output}; rm -r $t"

rule up:
    output: "nested/up"
    shell: "cd nested; cat ../data/a.txt > up"

rule written:
    output: os.path.abspath("written")
    shell: "cd /; echo text > {output}"
