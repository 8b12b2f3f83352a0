# Each rule would succeed with a wrong result if its undeclared files were just missing.
# here: secret
rule all:
    input: "named", "computed", "globbed", "found", "measured", "sized", "walked", "archived", "secret"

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

rule sized:
    output: "sized"
    shell: "perl -e 'print((lstat q(dat) . q(a/b.txt))[7])' > {output}"

rule walked:
    output: "walked"
    run:
        entries = os.scandir("".join(["scr", "ipts"]))
        Path(output[0]).write_text(str(sorted(it.name for it in entries if it.is_file(follow_symlinks=False))))

rule archived:
    output: "archived"
    shell: "d=dat; tar -c ${{d}}a | tar -xO | sort > {output}"

rule secret:
    output: "secret"
    shell: "cat .env > {output} || true"
