# Scripts that are named through the workflow, settings that programs read by themselves, and side files.
# lab: undeclared files go along.
rule all:
    input:
        "basedir", "source", "imported", "settings", "packed.cram.sam",
        expand("out/{name}.counts", name=["a", "b"])

rule basedir:
    input: "data/a.txt"
    output: "basedir"
    shell: "python {workflow.basedir}/scripts/counting.py < {input} > {output}"

rule source:
    input: workflow.source_path("data/a.txt")
    output: "source"
    shell: "(cd /; cat {input}) > {output}"

rule imported:
    input: workflow.source_path("data/a.txt")
    output: "imported"
    params: workflow.basedir
    run:
        Path(output[0]).write_text(Path(input[0]).read_text() + Path(params[0], "data", "b.txt").read_text())

rule settings:
    output: "settings"
    shell: "digits=4; [ ! -e .Rprofile ] || . ./.Rprofile; echo $digits > {output}"

rule count:
    input: "data/{name}.txt"
    output: "out/{name}.counts"
    shell:
        """
        mkdir -p scratch/{wildcards.name} .cache
        wc -l {input} | tee {output} > scratch/{wildcards.name}/lines
        cp {input} $(echo {output} | sed s/counts/summary/)
        echo drawn > Rplots.pdf
        """

rule reference:
    output: "ref.fa", "reads.sam"
    shell:
        r"""
        for n in $(seq 20); do printf '>c%s\nACGTTGCAAGGC\n' $n; done > ref.fa
        (printf '@SQ\tSN:c%s\tLN:12\n' $(seq 20); printf 'r\t0\tc1\t3\t60\t4M\t*\t0\t0\tGTTG\tIIII\n') > reads.sam
        """

rule pack:
    input: "ref.fa", "reads.sam"
    output: "packed.cram"
    shell: "samtools view -C -o {output} -T {input}"

rule unpack:
    input: "packed.cram"
    output: "packed.cram.sam"
    shell: "REF_PATH=none samtools view -h {input} > {output}"
