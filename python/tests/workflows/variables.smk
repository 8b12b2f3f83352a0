# Variables of the terminal and of the Snakefile.
envvars: "TOKEN"
os.environ["MODE"] = "fast"

# here: account
rule implicit:
    input: "data/a.txt", "account"
    output: "all.txt"
    shell: "(cat {input}; printenv TOKEN MODE $(echo shade | tr a-z A-Z) project; echo ${{COLOUR:-none}}) > {output}"

rule account:
    output: "account"
    shell: "pip --version | wc -l > {output}"
