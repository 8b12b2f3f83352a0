# Each rule would succeed with a wrong result if its undeclared files were just missing.
# here: computed globbed found measured
rule all:
    input: "named", "computed", "globbed", "found", "measured"

rule named:
    input: "data/a.txt"
    output: "named"
    shell: "cat {input} {input}.skip never-there > {output} 2> /dev/null || true"

rule computed:
    input: "data/a.txt"
    output: "computed"
    shell: "f={input}; if [ -e $f.skip ]; then grep -vf $f.skip $f; else cat $f; fi > {output}"

rule globbed:
    output: "globbed"
    shell: "echo scripts/*.sh > {output}"

rule found:
    input: "data/a.txt"
    output: "found"
    shell: "find data -type f | sort > {output}"

rule measured:
    output: "measured"
    shell: "find scripts -name '*.sh' > {output}"
