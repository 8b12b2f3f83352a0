"""Runs nfs_checks.py on Linux's own NFS server and two clients, in User-mode Linux, which needs no KVM and no network.

    python3 .ci/nfs PROGRAM TOOLS [SETTING [CHECK]...]

TOOLS is the directory that the step `nfs` of steps.sh fills. It needs root. The guest cannot change the host's files.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent

# The mount options, how many seconds the clients' clocks are ahead of the server's, and the checks. None means all.
SETTINGS = {
    "v4": ("vers=4.2", 0, None),
    "v3": ("vers=3", 0, "shared_directory,replaced_output,update,project,job_log"),
    "nolock": ("vers=3,nolock", 0, "project,job_log"),
    "server-behind": ("vers=4.2", 300, "update,python,loaded_module,project,job_log"),
    "server-ahead": ("vers=4.2", -300, "update,python,loaded_module,project,job_log"),
}

GUEST_SECONDS = 600


def passes(program: str, tools: str, setting: str, chosen: str) -> bool:
    """Boots a guest for one setting, and prints its report."""
    options, skew, usual = SETTINGS[setting]
    checks = chosen or usual or ""
    with tempfile.TemporaryDirectory() as name:
        # The guest's user may be unable to enter the checkout, so whatever it runs is copied.
        stage = Path(name)
        stage.chmod(0o755)
        shutil.copy(program, stage / "mutirao")
        shutil.copytree(HERE.parents[1] / "python/mutirao", stage / "python/mutirao")
        shutil.copytree(Path(tools, "python"), stage / "python", dirs_exist_ok=True)
        shutil.copy(HERE / "nfs_checks.py", stage)
        compiler = ["cc", "-shared", "-fPIC", f"-DSKEW={skew}"]
        subprocess.run([*compiler, "-o", stage / "clock.so", HERE / "clock.c"], check=True)
        subprocess.run(["chmod", "-R", "go+rX", stage], check=True)
        subprocess.run(["mkfs.ext4", "-q", stage / "disk", "2G"], check=True, stdout=subprocess.DEVNULL)
        kernel = [f"{tools}/usr/bin/linux.uml", "mem=1G", f"ubda={stage}/disk", "con=null", "con0=null,fd:1"]
        kernel += ["root=/dev/root", "rootfstype=hostfs", "rootflags=/", "ro", f"init={HERE}/guest.sh"]
        # The kernel passes the settings that it does not know to `init`, as variables.
        kernel += [f"STAGE={stage}", f"TOOLS={tools}", f"MOUNT={options}", f"CHECKS={checks}"]
        with open(stage / "console", "w") as console:
            subprocess.run(
                ["timeout", "--kill-after=10", str(GUEST_SECONDS), *kernel],
                env={"HOME": name, "TMPDIR": "/dev/shm", "PATH": os.defpath},
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                # The kernel ends by signalling its whole process group.
                start_new_session=True,
            )
        report = stage / "report"
        print(f"{setting}:\n{report.read_text() if report.exists() else ''}", end="", flush=True)
        if not report.exists():
            print((stage / "console").read_text(errors="replace")[-1500:])
        return (stage / "passed").exists()


def main(program: str, tools: str, setting: str = "", *checks: str) -> int:
    settings = [setting] if setting else SETTINGS
    failed = [it for it in settings if not passes(program, os.path.abspath(tools), it, ",".join(checks))]
    print(f"failed: {', '.join(failed)}" if failed else "all passed")
    return 1 if failed else 0


sys.exit(main(*sys.argv[1:]) if len(sys.argv) > 2 else __doc__)
