# Effects beyond the declared files.
# here: append delete shadowed
rule all:
    input: "link", "append", "delete", "shadowed"

rule link:
    input: "data/a.txt"
    output: "link"
    shell: "ln -s {input} {output}"

rule append:
    input: "data/a.txt"
    output: touch("append")
    shell: "cat {input} >> data/b.txt"

rule delete:
    output: touch("delete")
    shell: "rm -f data/a.txt.skip"

rule shadowed:
    output: "shadowed"
    shadow: "minimal"
    shell: "echo x | tee litter > {output}"
