# Run blocks with the globs, functions and imports of the Snakefile.
# here: introspect
import glob, json
from scripts.counting import count
FILES = sorted(glob.glob("data/*.txt"))
TITLE = "fruit"

def describe(path):
    return {"counts": count(Path(path).read_text()), "among": len(FILES)}

rule introspect:
    input: "a.json"
    output: "rules.txt"
    run:
        Path(output[0]).write_text(str(len(workflow.rules)))

rule describe:
    input: "data/{name}.txt"
    output: "{name}.json"
    run:
        with open(output[0], "w") as file:
            json.dump([describe(input[0]), expand("{n}", n=[1, 2])], file)
        shell("echo {TITLE} {wildcards.name} | tr a-z A-Z >> {output}")
