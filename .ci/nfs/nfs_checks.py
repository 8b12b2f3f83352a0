"""What must hold when a lab and its projects are on NFS. It runs in the guest that guest.sh has set up.

The user works on machine a, which has the master. The jobs run on b. A check first lets a machine cache the old state.
"""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

HOME = "/home/ana"
VARIABLES = [f"HOME={HOME}", "USER=ana", "TMPDIR=/var/tmp", "LANG=C.UTF-8", "PATH=/srv/stage:/usr/bin:/bin"]
VARIABLES += ["PYTHONPATH=/srv/stage/python", "MUTIRAO_PROGRAM=/srv/stage/mutirao"]
# The guest has one clock, which stays the server's.
VARIABLES += ["LD_PRELOAD=/srv/stage/clock.so"]


def run(machine: str, script: str, text: str = "") -> str:
    """Runs a script as the user, in the directory of the current check. Returns all that it has printed."""
    enter = ["nsenter", "--mount", "--uts", "--net", "--target", Path(f"/srv/{machine}.pid").read_text().strip()]
    user = ["setpriv", "--reuid=4242", "--regid=4242", "--clear-groups", "env", "-i", "-C", directory, *VARIABLES]
    command = [*enter, *user, "timeout", "200", "sh", "-ec", script]
    done = subprocess.run(command, input=text, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    printed = done.stdout.strip()
    assert done.returncode == 0, f"`{script}` failed on {machine}: {printed}"
    return printed


def expect(found: str, wanted: str) -> None:
    assert re.search(wanted, found, re.MULTILINE), f"expected {wanted!r} in {found!r}"


def check_shared_directory() -> None:
    """A job sees an edit, a new file and a replaced directory, also above its own. The user sees its outputs."""
    look = "python3 fit.py; ls ../new.ini ../data/* || true"
    run("a", "mkdir .git src data; touch data/old; echo 'N = 1' > src/model.py")
    run("a", "cd src; echo 'import model; print(model.N)' > fit.py; python3 fit.py; touch out")
    run("a", f"cd src; mutirao each '{look} # {{}}' ::: 1")
    run("a", "echo 'N = 22' > src/model.py; touch new.ini; mv data before; mkdir data; touch data/new")
    job = f"{look}; echo abc > out; touch made-{{}}"
    found = run("a", f"cd src; [ ! -e made-1 ]; mutirao each '{job}' ::: 1; [ -e made-1 ]; stat -c 'size %s' out")
    expect(found, r"^22\n../data/new\n../new.ini$[\s\S]*^size 4$")


def check_retry() -> None:
    run("a", "! mutirao each --batch retried 'test -e repaired # {}' ::: 1")
    run("a", "touch repaired; mutirao job retry last; mutirao job show --wait last")


def check_limit() -> None:
    large = Path("/srv/disk/home/ana/limit/large")
    large.mkdir()
    for number in range(10_001):
        (large / str(number)).touch()
    found = run("a", "touch here; ! mutirao each 'ls large/{}; cd /; cat here' ::: 1 2 3")
    assert found.count("refreshed only 10000") == 1 and "--input" not in found, found


def check_replaced_output() -> None:
    save = "mutirao submit --wait --batch {0} --output out -- sh -c 'echo {0} > out'"
    for script, content in [(save.format("v1"), "v1"), (save.format("v2"), "v2"), ("mutirao batch undo v2", "v1")]:
        run("a", script)
        expect(run("b", "cat out"), f"^{content}$")


def check_update() -> None:
    each = "mutirao each --update --batch sizes --input data 'cat data/* | wc -c # {}' ::: 1"
    run("a", f"mkdir data; head -c 9000000 /dev/zero > data/large; sleep 0.1; {each}")
    run("b", "echo >> data/large; echo > data/new")
    expect(run("a", each), "^9000002$")


def check_dataset() -> None:
    each = "mutirao each --update --batch set --dataset $PWD/data 'cat data # {}' ::: 1"
    run("a", f"echo old > data; {each}")
    run("b", "echo newer > next; mv next data")
    expect(run("a", each), "^newer$")


STUDY = """import mutirao, os
def look(_):
    with open("data") as file:
        return file.read(1), os.path.exists("flag")
with mutirao.Executor(update=True, batch="study") as pool:
    print(*pool.submit(look, 1).result())
"""


def check_python() -> None:
    expect(run("a", "cat > study.py; yes A | head -c 3000000 > data; python3 study.py", STUDY), "^A False$")
    run("b", "yes B | head -c 4000000 > data")
    expect(run("a", "python3 study.py"), "^B False$")
    expect(run("a", "touch flag; python3 study.py"), "^B True$")


LATE_EDIT = """import model, pathlib, time
time.sleep(0.1)
pathlib.Path("model.py").write_text("def number(): return 22")
import mutirao
with mutirao.Executor() as pool:
    print(pool.submit(model.number).result())
"""


def check_loaded_module() -> None:
    """A call runs the module that the program has loaded, which the time of an edit decides."""
    expect(run("a", "cat > late.py; echo 'def number(): return 1' > model.py; python3 late.py", LATE_EDIT), "^1$")


EDITABLE = """python3 -m venv --without-pip .venv; mkdir -p src/model; echo 'N = 1' > src/model/__init__.py
cd .venv/lib/*/site-packages; echo "$OLDPWD/src" > model.pth; mkdir model-1.dist-info; cd model-1.dist-info
printf 'Metadata-Version: 2.1\\nName: model\\nVersion: 1\\n' > METADATA
printf 'Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n' > WHEEL
echo '{"url": "file:///home/ana/editable", "dir_info": {"editable": true}}' > direct_url.json
printf '%s,,\\n' model.pth model-1.dist-info/METADATA model-1.dist-info/WHEEL > RECORD"""


def check_editable() -> None:
    submit = "mutirao submit --wait --software .venv -- python -c 'import model; print(model.N)'"
    run("a", EDITABLE)
    expect(run("a", submit), "^1$")
    run("b", "echo 'N = 22' > src/model/__init__.py")
    expect(run("a", submit), "^22$")


def check_project() -> None:
    """The merge, the trash and undo work, and a file that another machine has just created is not lost."""
    run("a", "mkdir .git; echo 1 > edited; echo 1 > removed; [ ! -e theirs ]")
    run("b", "cat edited removed")
    run("a", "mutirao each --project --batch merged 'echo 2 > edited; rm removed; echo {} > new' ::: 3")
    expect(run("b", "cat edited new; ! cat removed"), "^2\n3$")
    expect(run("a", "mutirao trash ls"), "removed")
    expect(run("a", "mutirao batch undo merged; cat edited removed; [ ! -e new ]"), "^1\n1$")
    job = "echo mine > theirs; echo precious > $0/theirs"
    run("a", f"[ ! -e theirs ]; mutirao submit --wait --output theirs -- sh -c '{job}' $PWD")
    expect(run("a", "cat theirs .theirs.*"), "^mine\nprecious$")
    run("a", "mutirao trash empty")


def check_job_log() -> None:
    """The log survives a killed master, and a second machine is kept out of it, with or without locks."""
    start = "mutirao master --port 9200 --data-dir state >> log 2>&1 & echo $! > pid"
    ready = "for _ in $(seq 100); do ! mutirao status --to 127.0.0.1:9200 || break; sleep 0.2; done"
    run("a", f"{start}\n{ready}; mutirao submit --to 127.0.0.1:9200 --key kept -- true")
    expect(run("b", "! timeout 30 mutirao master --port 9200 --data-dir state"), "state in use")
    run("a", "kill -9 $(cat pid)")
    expect(run("b", f"{start}\n{ready}; mutirao job ls --to 127.0.0.1:9200; kill $(cat pid)"), "QUEUED")


directory = HOME
run("a", "mutirao up; mutirao member drain a-worker")
invitation = re.findall(r"mutirao join (\S+)", run("a", "mutirao invite"))[0]
run("b", f"mutirao join {invitation} --slots 2")
checks = {name.removeprefix("check_"): it for name, it in dict(globals()).items() if name.startswith("check_")}
failures = 0
for name in os.environ["CHECKS"].split(",") if os.environ.get("CHECKS") else checks:
    started = time.monotonic()
    directory = HOME
    run("a", f"mkdir {name}")
    run("b", "ls")
    directory = f"{HOME}/{name}"
    try:
        checks[name]()
        print(f"  ok      {name} ({time.monotonic() - started:.0f} s)")
    except AssertionError as error:
        failures += 1
        print(f"  FAILED  {name}: {error}")
sys.exit(1 if failures else 0)
