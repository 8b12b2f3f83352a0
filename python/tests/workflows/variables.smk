# Variables of the terminal and of the Snakefile, and a program in the user's own PATH.
# here: own_program
envvars: "TOKEN"
os.environ["MODE"] = "fast"

rule implicit:
    input: "data/a.txt", "own_program"
    output: "all.txt"
    shell: "(cat {input}; printenv TOKEN MODE; echo ${{COLOUR:-none}}) > {output}"

rule own_program:
    output: "own_program"
    shell: "echo $(tabulate --help | wc -l) > {output}"
