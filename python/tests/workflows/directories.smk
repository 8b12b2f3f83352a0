# Directories with empty, hidden and executable members.
rule list:
    input: "parts", "nothing"
    output: "list.txt"
    shell: "(find {input} | sort; parts/tool) > {output}"

rule split:
    input: "data"
    output: directory("parts"), directory("nothing")
    shell:
        """
        mkdir -p parts/empty nothing
        cat {input}/*.txt | split -l 1 - parts/.x
        echo 'echo ran' > parts/tool && chmod +x parts/tool
        """
