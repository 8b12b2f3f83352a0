//! Runs the launcher as a job would, without any of the tools.

use std::os::unix::fs::PermissionsExt;

use super::*;

struct Job(tempfile::TempDir);

impl Job {
    /// A project whose environment is that of this run line, with a `python` that prints its arguments.
    fn new(files: &[(&str, &str)], sent: &str) -> Job {
        let job = Job(tempfile::tempdir().unwrap());
        files.iter().for_each(|(name, text)| job.write(name, text));
        job.write("bin/python", "#!/bin/sh\n[ $1 = -V ] && echo Python 3.12.1 || echo python \"$@\"");
        let words = Vec::from_iter(sent.split(' '));
        let tool = TOOLS.into_iter().find(|tool| *tool == words[0]).unwrap();
        let mut line = RunLine::parse(tool, &words[1..], &job.root()).unwrap();
        if tool == "pixi" {
            line.choose_pixi_environment(words.get(3).unwrap_or(&"default")).unwrap();
        }
        TOOLS.iter().for_each(|name| job.write(&format!("bin/{name}"), &line.launcher(Some(&job.root()))));
        job
    }

    fn root(&self) -> PathBuf {
        self.0.path().canonicalize().unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.root().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }

    /// What a line prints, with `.` for the root.
    fn run(&self, line: &str) -> String {
        let mut command = Command::new("/bin/sh");
        // The programs are copied, because another test's child may still have them open for writing.
        command.args(["-c", &format!("cp -R bin/. copies; exec 2>&1; {line}")]).current_dir(self.root()).env_clear();
        command.env("JOB_PROJECT", self.root()).env("PATH", format!("{}/copies:/usr/bin:/bin", self.root().display()));
        let printed = String::from_utf8(command.output().unwrap().stdout).unwrap();
        printed.trim_end().replace(self.root().to_str().unwrap(), ".")
    }

    #[track_caller]
    fn assert_prints(&self, cases: &[(&str, &str)]) {
        for (line, expected) in cases {
            let printed = self.run(line);
            let is_refusal =
                expected.strip_prefix('!').is_some_and(|why| printed.starts_with("error") && printed.contains(why));
            assert!(is_refusal || printed == *expected, "{line}: {printed}");
        }
    }
}

const SCRIPT: &str = "# /// script\r\n# dependencies = ['six']\r\n# ///\r\n";

#[test]
fn uv_runs_only_what_the_sent_packages_satisfy() {
    let variables = "# note\nexport A=1 # one\r\nB='x $y'\n\nC=\"z\"";
    let files = [("pyproject.toml", ""), ("a.py", ""), ("old.py", SCRIPT), ("sub/pyproject.toml", ""), ("d/b.py", "")];
    let job = Job::new(&[&files[..], &[("vars", variables), ("hard", "A=$B")]].concat(), "uv run --extra plot");
    job.assert_prints(&[
        ("uv run a.py 'x  y' --with z", "python a.py x  y --with z"),
        ("uv -q run --locked --extra=plot --no-dev -m a b", "python -m a b"),
        ("uv run -qp3.12 -- echo -n", ""),
        ("uv run --directory d b.py", "python b.py"),
        ("uv sync --frozen && uv run sh -c 'exit 3'; echo $?", "3"),
        ("C=own uv run --env-file vars sh -c 'echo $A,$B,$C'", "1,x $y,own"),
        ("uv run --env-file hard true", "!A in hard"),
        ("uv run --extra gpu a.py", "!(--extra=gpu)"),
        ("uv run -w six a.py", "!(--with=six)"),
        ("uv run --python 3.1 a.py", "!(--python=3.1)"),
        ("uv run --some-new-option a.py", "!(--some-new-option)"),
        ("uv run old.py", "!inline metadata"),
        ("cd sub; uv run true", "!its project is ./sub"),
        ("uv run --project sub true", "!its project is ./sub"),
        ("poetry run true", "!not from poetry"),
        ("uv add six", "!which the worker lacks"),
        ("mkdir own; echo 'echo own $*' >own/uv; chmod +x own/uv; PATH=$PATH:own uv pip list", "own pip list"),
    ]);
}

#[test]
fn uv_prefers_an_installed_program_to_the_package_of_that_name() {
    let files = [("pyproject.toml", ""), ("fit/__main__.py", ""), ("test/__main__.py", ""), ("app.zip", "")];
    Job::new(&[&files[..], &[("bin/fit", "#!/bin/sh\necho program $1")]].concat(), "uv run").assert_prints(&[
        ("uv run fit a", "program a"),
        ("uv run test a", "python test a"),
        ("uv run $PWD/fit a", "python ./fit a"),
        ("uv run app.zip", "python app.zip"),
    ]);
}

#[test]
fn added_packages_and_a_scripts_own_serve_no_other_call() {
    let files = [("pyproject.toml", ""), ("old.py", SCRIPT), ("same.py", &SCRIPT.replace('\r', "")), ("a.py", "")];
    Job::new(&files, "uv run old.py")
        .assert_prints(&[("uv run same.py", "python same.py"), ("uv run a.py", "!inline")]);
    let cases = [("uv run -w six==1.15 a.py", "python a.py"), ("uv run a.py", "!chosen with --with=six==1.15")];
    Job::new(&files, "uv run --with six==1.15").assert_prints(&cases);
}

#[test]
fn conda_and_poetry_run_in_their_environment() {
    Job::new(&[("d/a", "")], "conda run -n fit").assert_prints(&[
        ("conda run --no-capture-output --name fit --cwd d pwd", "./d"),
        ("micromamba run echo a", "a"),
        ("conda run -n other true", "!(--name=other)"),
    ]);
    let cases = [("poetry install -n && poetry run echo a -v", "a -v"), ("poetry install -E gpu", "!(-E=gpu)")];
    Job::new(&[("pyproject.toml", "")], "poetry run").assert_prints(&cases);
}

const PIXI: &str = r#"
[activation]
scripts = ["act.sh"]
env = { B = "b", A = "$B-$C" }
[tasks]
a = "echo any"
b = { cmd = ["printf", "[%s]", "x  y", "$V"], env = { W = "w$A", V = "$W!" }, cwd = "sub", depends-on = ["a"] }
c = { cmd = "echo {{n}} {{ m }} $PWD $INIT_CWD", args = ["n", { arg = "m", default = "d" }] }
d = { depends-on = [{ task = "c", args = [{ n = "{{ k }}" }] }, "b", "a"], args = ["k"] }
fails = { cmd = "echo never", depends-on = ["exit"] }
exit = "exit 3"
both = [{ task = "t", environment = "test" }, { task = "a" }]
upper = { cmd = "echo {{ n | upper }}", args = ["n"] }
[target.unix.tasks]
a = "echo unix $A"
[feature.test.tasks]
t = "echo {{ pixi.environment.name }}; pixi run a"
[environments]
test = ["test"]
"#;

#[test]
fn pixi_tasks_have_their_variables_directories_arguments_and_dependencies() {
    let files = [("pixi.toml", PIXI), ("act.sh", "export C=c"), ("sub/a", "")];
    Job::new(&files, "pixi run").assert_prints(&[
        ("V=outer pixi run b 'p q' '$A'", "unix b-c\n[x  y][wb-c!][p q][$A]"),
        ("cd sub; pixi run c '1&&echo 2' -- x", "1\n2 d . ./sub x"),
        ("pixi run d 5", "5 d . .\nunix b-c\n[x  y][wb-c!]"),
        ("pixi run --skip-deps b", "[x  y][wb-c!]"),
        ("pixi run fails; echo $?", "3"),
        ("cd sub; pixi run 'echo $A && pwd'; pixi run echo '$A'", "b-c\n./sub\n$A"),
        ("pixi run c", "!lacks the argument n"),
        ("pixi run c 1 2 3", "!too many"),
        ("pixi run t", "!(--environment=test)"),
        ("pixi run both", "!needs the environment test"),
        ("pixi run upper x", "!template"),
    ]);
    let cases = [("pixi run t", "test\nunix b-c"), ("pixi run a", "!(--environment=default)")];
    Job::new(&files, "pixi run -e test").assert_prints(&cases);
}
