# The number of steps is known only after the first.
def lengths(wildcards):
    directory = checkpoints.split.get().output[0]
    return expand("lengths/{part}", part=sorted(glob_wildcards(f"{directory}/x{{part}}").part))

rule merge:
    input: lengths
    output: "all.txt"
    shell: "cat {input} > {output}"

checkpoint split:
    input: "data/a.txt"
    output: directory("parts")
    shell: "mkdir {output} && split -l 1 {input} {output}/x"

rule measure:
    input: "parts/x{part}"
    output: "lengths/{part}"
    shell: "wc -c < {input} > {output}"
