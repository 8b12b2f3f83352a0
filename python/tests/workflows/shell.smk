# Globs, quoting, threads, logs and a shell prefix.
shell.prefix("set -e; GREETING=hello; ")
NAMES = sorted(glob_wildcards("data/{name}.txt").name)

rule merge:
    input: expand("sorted/{name}'s ação.txt", name=NAMES)
    output: "all.txt", touch("merged.flag")
    shell: "cat {input:q} | awk '/e/ {{ print $1 }}' > {output[0]}; echo {NAMES} >> {output[0]}"

rule sort:
    input: "data/{name}.txt"
    output: "sorted/{name}'s ação.txt"
    log: "logs/{name}.log"
    threads: 2
    shell: "sort {input} > {output:q}; echo $GREETING $OMP_NUM_THREADS > {log}"
