# A run block depends on a statement at the top.
# here: draw
import random
random.seed(7)

rule draw:
    input: "data/a.txt"
    output: "drawn.txt"
    run:
        Path(output[0]).write_text(Path(input[0]).read_text())
