# Runs the sweep, and then the report. Run it after each edit: it repeats only what the edit affects.
set -e

# --neighbours lets the other labs run these jobs, and so get fit.py.
mutirao each --batch sweep --update --neighbours --conda environment.yml --input fit.py --keep-order \
    'python fit.py {1} {2}' ::: 1 10 ::: 0.01 0.03 0.1 0.3 1 > results.jsonl

# The job finds what the sweep has printed in after/sweep.stdout.
mutirao submit --batch report --update --conda environment.yml --input report.py --after sweep \
    --output report.md --output errors.png -- python report.py after/sweep.stdout
