"""Makes and checks the data of a mutirao of an earlier release. See ../README.md."""
import json, os, shutil, signal, socket, subprocess, sys, tarfile, tempfile, threading, time

HERE = os.path.dirname(os.path.abspath(__file__))
NAMES = {"alpha": 27941, "beta": 27942, "gamma": 27943}  # the ledger holds these addresses
OLD = 27944  # a master of the classroom's 2025/2, played by this script
SETTINGS = {"capacity": 200, "hold": 1500, "lend": "group"}
WAITING = [  # KEY, PARAMS, PRIORITY: all of service `later`
    ("wait-text", "São Paulo \U0001f33e", 4), ("wait-object", {"b": 1.50, "a": [1, None, True]}, 9),
    ("wait-large", "x" * 20000, 0), ("wait-null", None, 4), ("wait-number", 12345678901234567890, 5)]
ENDED = {"done-text": "Olá, Ana", "done-object": {"n": 2, "list": [1, 2.5, "x"]}, "done-null": None}


class Old(threading.Thread):
    """Answers heartbeats as 2025/2 does, and keeps what it was asked."""
    def __init__(self, port=OLD):
        super().__init__(daemon=True)
        self.heard, self.server = [], socket.create_server(("127.0.0.1", port))

    def run(self):
        while True:
            try:
                link, _ = self.server.accept()
            except OSError:  # closed
                return
            threading.Thread(target=self.serve, args=(link,), daemon=True).start()

    def serve(self, link):
        for line in link.makefile("rb"):
            self.heard.append(json.loads(line))
            if self.heard[-1].get("TASK") == "HEARTBEAT":
                link.sendall(b'{"SERVER_UUID":"OLD_1","TASK":"HEARTBEAT","RESPONSE":"ALIVE"}\n')


class Link:
    """One connection to a master."""
    def __init__(self, name):
        self.socket = socket.create_connection(("127.0.0.1", NAMES[name]), timeout=10)
        self.lines = self.socket.makefile("rb")

    def say(self, **fields):
        self.socket.sendall(json.dumps(fields).encode() + b"\n")

    def hear(self):
        return json.loads(self.lines.readline() or b'{"RESPONSE":"the connection was closed"}')

    def ask(self, **fields):
        self.say(**fields)
        return self.hear()


def start(node, base, name, alone=False):
    os.makedirs(base, exist_ok=True)
    peers = [] if alone else [port for other, port in NAMES.items() if other != name] + [OLD] * (name == "alpha")
    log = open(os.path.join(base, name + ".log"), "ab")
    return subprocess.Popen(
        [node, "--port", str(NAMES[name]), "--name", name, "--data-dir", os.path.join(base, name), "--interval", "0.5",
         "--timeout", "3", "--forget", "3600", "--keep-for", "8760h", "--log-level", "info", "--output", "json"]
        + [word for port in peers for word in ("--peer", "127.0.0.1:%d" % port)],
        stdout=subprocess.DEVNULL, stderr=log, env={"PATH": os.environ["PATH"], "HOME": base})


def stop(nodes):
    for node in nodes:
        node.send_signal(signal.SIGTERM)
    for node in nodes:
        node.wait(20)


def until(what, test, seconds=20):
    end = time.time() + seconds
    while True:
        try:
            found = test()
            if found:
                return found
        except (OSError, KeyError, ValueError):
            pass
        if time.time() > end:
            sys.exit("FAILED: %s did not come within %d s" % (what, seconds))
        time.sleep(0.1)


def group(name="alpha"):
    answer = Link(name).ask(TASK="MEMBERS")
    voters = [member for member in answer.get("MEMBERS", []) if member["VOTES"] == "VOTER" and member["STATUS"] == "ALIVE"]
    return answer if len(voters) == 3 and Link(name).ask(TASK="ELECT")["QUORUM"] else None


def make(node):
    base = tempfile.mkdtemp(prefix="compat-make-", dir=os.environ.get("TMPDIR"))
    Old().start()
    nodes = [start(node, base, name) for name in NAMES]
    try:
        members = until("a group of three voters", group)
        link = Link("alpha")
        for name, value in SETTINGS.items():
            assert link.ask(TASK="SETTINGS", NAME=name, VALUE=value)["RESPONSE"] == "OK"
        backup = link.ask(TASK="LEASE", ACTION="ACQUIRE", NAME="backup", HOLDER="kit", TTL_MS=3600000)
        report = link.ask(TASK="LEASE", ACTION="ACQUIRE", NAME="report", HOLDER="kit")
        for action, more in (("TICK", {"TICK": 12}), ("RELEASE", {})):
            report = link.ask(TASK="LEASE", ACTION=action, NAME="report", HOLDER="kit", FENCE=report["FENCE"], **more)
            assert report["RESPONSE"] == "OK", report
        worker = Link("alpha")
        worker.ask(WORKER="ALIVE", WORKER_UUID="kit-worker", SLOTS=1, SERVICES=["now"])
        for key, result in list(ENDED.items()) + [("failed", None)]:
            link.ask(TASK="SUBMIT", SERVICE="now", KEY=key, PARAMS=key)
            job = worker.hear()
            ending = {"STATUS": "NOK", "DETAIL": "it cannot be done", "RETRY": False} if key == "failed" else {
                "STATUS": "OK", "RESULT": result}
            worker.ask(TASK="JOB", WORKER_UUID="kit-worker", JOB_ID=job["JOB_ID"], ATTEMPT=1, **ending)
        for key, params, priority in WAITING:
            link.ask(TASK="SUBMIT", SERVICE="later", KEY=key, PARAMS=params, PRIORITY=priority)
        link.ask(TASK="SUBMIT", SERVICE="later", KEY="delayed", PARAMS="delayed", DELAY_MS=30 * 86400000)
        for key, task in (("buried", "BURY"), ("cancelled", "CANCEL")):
            link.ask(TASK="SUBMIT", SERVICE="buried", KEY=key, PARAMS=key)
            assert link.ask(TASK=task, KEY=key)["RESPONSE"] == "OK"
        state = os.path.join(base, "alpha", os.listdir(os.path.join(base, "alpha"))[0])
        until("the remembered dialect", lambda: str(OLD) in open(os.path.join(state, "dialects.json")).read())
        ids = {key: link.ask(TASK="RESULT", KEY=key)["JOB_ID"] for key in [
            *ENDED, "failed", "buried", "cancelled", "delayed", *(job[0] for job in WAITING)]}
        servers = {name: Link(name).ask(TASK="HELLO")["SERVER_ID"] for name in NAMES}
    finally:
        stop(nodes)
    version = subprocess.run([node, "--version"], capture_output=True, text=True, check=True).stdout.strip()
    with open(os.path.join(base, "expected.json"), "w") as file:
        json.dump({"made_by": version, "group_id": members["GROUP_ID"], "servers": servers, "jobs": ids,
                   "fence": max(backup["FENCE"], report["FENCE"]), "backup": backup["FENCE"]}, file, indent=1)
    with tarfile.open(os.path.join(HERE, "data.tar.gz"), "w:gz", compresslevel=9) as tar:
        tar.add(os.path.join(base, "expected.json"), "expected.json")
        for name in NAMES:  # without the hash of the machine in its name, which check puts back
            tar.add(os.path.join(base, name, os.listdir(os.path.join(base, name))[0]), name)
    shutil.rmtree(base)
    print("data.tar.gz:", os.path.getsize(os.path.join(HERE, "data.tar.gz")), "bytes, made by", version)


def check(node):
    base = tempfile.mkdtemp(prefix="compat-check-", dir=os.environ.get("TMPDIR"))
    failed = []

    def same(what, is_so, detail=""):
        print("%s %s%s" % ("ok    " if is_so else "FAILED", what, "" if is_so else ": %s" % (detail,)))
        is_so or failed.append(what)

    with tarfile.open(os.path.join(HERE, "data.tar.gz")) as tar:
        tar.extractall(os.path.join(base, "saved"))
    expected = json.load(open(os.path.join(base, "saved", "expected.json")))
    for name in NAMES:  # this machine's name for the directory
        probe = start(node, base, name, alone=True)
        until("%s alone" % name, lambda: Link(name).ask(TASK="HELLO")["RESPONSE"] == "OK" or probe.poll() is not None)
        stop([probe])
        place = os.path.join(base, name, os.listdir(os.path.join(base, name))[0])
        shutil.rmtree(place)
        os.rename(os.path.join(base, "saved", name), place)
        os.remove(os.path.join(base, name + ".log"))
    # What is remembered of beta shows in the first line to its address: a native heartbeat, without the SERVER_UUID
    # that the one to an unknown or a foreign peer has. A copy of alpha calls this script there.
    aside = os.path.join(base, "aside")
    shutil.copytree(os.path.join(base, "alpha"), os.path.join(aside, "alpha"))
    old, beta = Old(), Old(NAMES["beta"])
    old.start(), beta.start()
    lone = start(node, aside, "alpha")
    until("heartbeats to both", lambda: old.heard and beta.heard)
    stop([lone])
    beta.server.shutdown(socket.SHUT_RDWR), beta.server.close()
    same("remembered dialect of a native peer", "SERVER_UUID" not in beta.heard[0] and "NAME" in beta.heard[0], beta.heard[0])
    same("a foreign peer is asked in the form for all", {"SERVER_UUID", "NAME"} <= set(old.heard[0]), old.heard[0])
    nodes = [start(node, base, name) for name in NAMES]
    try:
        members = until("the group of three", group)
        same("group id", members["GROUP_ID"] == expected["group_id"], members)
        for name, server in expected["servers"].items():
            same("id of %s" % name, Link(name).ask(TASK="HELLO")["SERVER_ID"] == server)
        link = Link("alpha")
        settings = {entry["NAME"]: entry.get("VALUE") for entry in link.ask(TASK="SETTINGS")["SETTINGS"]}
        for name, value in SETTINGS.items():
            same("setting %s" % name, settings.get(name) == value, settings)
        leases = {lease["NAME"]: lease for lease in link.ask(TASK="LEASE")["LEASES"]}
        same("lease backup is held", (leases["backup"].get("HOLDER"), leases["backup"]["FENCE"]) == ("kit", expected["backup"]), leases)
        same("lease report is free, tick 12", "HOLDER" not in leases["report"] and leases["report"]["TICK"] == 12, leases)
        fence = link.ask(TASK="LEASE", ACTION="ACQUIRE", NAME="new", HOLDER="check").get("FENCE", 0)
        same("a new fence is larger than all before", fence > expected["fence"], fence)
        for key, result in ENDED.items():
            answer = link.ask(TASK="RESULT", KEY=key)
            same("result of %s" % key, answer.get("STATUS") == "OK" and answer.get("RESULT") == result
                 and answer["JOB_ID"] == expected["jobs"][key], answer)
        answer = link.ask(TASK="RESULT", KEY="failed")
        same("reason of a failed job", answer.get("STATUS") == "NOK" and "it cannot be done" in answer["REASON"], answer)
        for key, status in (("cancelled", "CANCELLED"), ("buried", "BURIED"), ("delayed", "DELAYED")):
            answer = link.ask(TASK="RESULT", JOB_ID=expected["jobs"][key])
            same("%s job" % key, answer.get("STATUS") == status, answer)
        same("the buried job is kicked", link.ask(TASK="KICK", KEY="buried").get("STATUS") == "QUEUED")
        worker = Link("alpha")
        worker.say(WORKER="ALIVE", WORKER_UUID="check-worker", SLOTS=20, SERVICES=["later", "buried"])
        jobs = {}
        for _ in range(len(WAITING) + 2):  # the welcome, the waiting jobs, the one that was buried
            line = worker.hear()
            jobs[line.get("JOB_ID")] = line.get("PARAMS")
        for key, params, _ in WAITING + [("buried", "buried", 4)]:
            same("waiting job %s" % key, jobs.get(expected["jobs"][key], "absent") == params, jobs.get(expected["jobs"][key]))
    finally:
        stop(nodes)
    logs = "".join(open(os.path.join(base, name + ".log"), errors="replace").read() for name in NAMES)
    same("nothing was damaged", "damaged" not in logs and "set aside" not in logs, logs[-600:])
    version = subprocess.run([node, "--version"], capture_output=True, text=True, check=True).stdout.strip()
    shutil.rmtree(base)
    print("%s: %d faults with data of %s" % (version, len(failed), expected["made_by"]))
    return 1 if failed else 0


if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[1] not in ("make", "check"):
        sys.exit("usage: kit.py make|check NODE_BINARY")
    sys.exit(make(os.path.abspath(sys.argv[2])) if sys.argv[1] == "make" else check(os.path.abspath(sys.argv[2])))
