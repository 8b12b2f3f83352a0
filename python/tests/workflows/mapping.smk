# Maps reads. As usual, the rules declare only a part of the indexes.
import random

rule count:
    input: "mapped/a.bam", "mapped/b.bam"
    output: "counts.txt"
    shell: "for bam in {input}; do samtools view -c $bam chr1:1-2000; samtools idxstats $bam; done > {output}"

rule simulate:
    input: "data/a.txt"
    output: "genome/ref.fa", "reads/a.fq", "reads/b.fq"
    run:
        draw = random.Random(Path(input[0]).read_text())
        genome = "".join(draw.choices("ACGT", k=5000))
        Path(output[0]).write_text(f">chr1\n{genome}\n")
        for path in output[1:]:
            starts = draw.sample(range(4900), 200)
            Path(path).write_text("".join(f"@r{at}\n{genome[at:at + 80]}\n+\n{'I' * 80}\n" for at in starts))

rule index:
    input: "genome/ref.fa"
    output: multiext("genome/ref.fa", ".bwt", ".amb", ".ann", ".pac", ".sa")
    shell: "bwa index {input}"

rule map:
    input: "genome/ref.fa", "reads/{sample}.fq", "genome/ref.fa.bwt"
    output: "mapped/{sample}.bam", "mapped/{sample}.bam.bai"
    threads: 2
    shell: "bwa mem -t {threads} {input[0]} {input[1]} | samtools sort -o {output[0]} && samtools index {output[0]}"
