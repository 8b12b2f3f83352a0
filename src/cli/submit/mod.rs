//! `mutirao submit`: submits one job, or a file of jobs.

pub(super) mod after;
mod directory;
pub(super) mod files;
pub(super) mod hints;
pub(super) mod interruption;
pub(super) mod job_args;
pub(super) mod job_file;
mod one_job;
pub(super) mod outputs;
pub(super) mod outside;
pub(super) mod progress;
pub(crate) mod project;
pub(super) mod table_args;
pub(super) mod work;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mutirao_batch::fields::parse_key;
use mutirao_batch::inputs::Shell;
use mutirao_cli_support::{CliResult, CommandError};
use mutirao_client::engine::command::CommandOptions;
use mutirao_client::engine::piped_input::has_piped_input;
use mutirao_client::engine::{BatchPlan, DefaultBash, PlanSettings, new_key};
use mutirao_client::files::is_dash;
use mutirao_client::outside::JobOrigin;
use mutirao_files::attached::WHOLE_DIRECTORY;
use mutirao_os::PROGRAM;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::shell::{is_name_char, quoted_line};
use mutirao_wire::{Json, Submit};

use crate::cli::make;
use crate::cli::node_args::ToArgs;
use files::SubmitFileArgs;
use job_args::{JobSettings, check_patterns};
use outside::{DiscardArgs, OutsideOptions};
use work::{ServiceMethod, WaitLimit, parse_json};

/// Options of `mutirao submit`.
#[derive(Args, Debug)]
#[command(after_long_help = EXAMPLES)]
#[command(group = clap::ArgGroup::new("repeatable").args(["file", "update", "setup"]).multiple(true))]
#[command(mut_arg("discard", |arg| arg.help_heading("Files")))]
#[command(mut_arg("connection_timeout", crate::cli::node_args::as_patience))]
pub(crate) struct SubmitArgs {
    /// Service and method to run; the method defaults to `run`. Omit it to run a command after --
    #[arg(value_name = "SERVICE.METHOD", required_unless_present_any = ["file", "command"])]
    pub(crate) target: Option<ServiceMethod>,

    /// Parameters: any JSON value [default: null]
    #[arg(value_name = "PARAMS", value_parser = parse_json)]
    pub(crate) params: Option<Json>,

    /// A command and its arguments, instead of PARAMS
    #[arg(value_name = "COMMAND", last = true, conflicts_with = "params")]
    pub(crate) command: Vec<String>,

    /// Shell to run the command in; pass the command as one quoted string
    #[arg(long, value_parser = work::shell_parser(), requires = "command", conflicts_with_all = ["params", "params_file", "file"])]
    shell: Option<Shell>,

    /// Working directory on the worker; . is the worker's own [default: the current directory]
    #[arg(long, value_name = "DIR", requires = "command",
          conflicts_with_all = ["input", "output", "output_dir", "dataset", "checkpoint", "setup_input", "params", "file"])]
    workdir: Option<String>,

    #[command(flatten)]
    pub(crate) to: ToArgs,

    #[arg(help = table_args::job_file_help())]
    #[arg(long, value_name = "FILE", value_parser = crate::cli::path::parser(), conflicts_with_all = ["target", "command", "key", "redirect"])]
    pub(crate) file: Option<PathBuf>,

    /// Resubmit every job in the file; includes those that an interrupted run already submitted or that --update would
    /// keep. With --setup, the setup starts in an empty directory
    #[arg(long, requires = "repeatable")]
    pub(crate) again: bool,

    /// Run at most this many jobs of the file's batch at a time; 0 means no limit
    #[arg(short, long, value_name = "COUNT", requires = "file", requires = "batch", conflicts_with_all = ["target", "command"])]
    jobs: Option<u64>,

    /// Only show what --update would keep, run and remove
    #[arg(long, requires = "update")]
    pub(crate) dry_run: bool,

    /// Skip invalid lines of the file and submit the others
    #[arg(long, conflicts_with = "target")]
    pub(crate) skip_bad: bool,

    #[command(flatten)]
    pub(crate) job: JobSettings,

    /// Idempotency key; jobs with the same key are submitted only once [default: a new key]
    #[arg(long, value_name = "KEY", value_parser = parse_key, conflicts_with = "update")]
    pub(crate) key: Option<String>,

    /// Wait for the jobs and print their results; with a value, wait at most this long
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true,
          default_missing_value = WaitLimit::FOR_EVER)]
    pub(crate) wait: Option<WaitLimit>,

    /// Return at once, even with --project or --output; `mutirao batch results` or `mutirao job show` saves the files
    /// later
    #[arg(long, conflicts_with_all = ["wait", "file"])]
    detach: bool,

    /// Cancel the job if the wait is interrupted, for example by Ctrl-C
    #[arg(long, requires = "wait", conflicts_with_all = ["file", "redirect"])]
    cancel_on_interrupt: bool,

    /// The command is a line of a recipe of `mutirao make`.
    #[arg(long, hide = true, requires = "workdir")]
    for_make: bool,

    /// The command is a line for the default shell, from Python's `Client.submit`.
    #[arg(long, hide = true, requires = "command")]
    as_line: bool,

    /// Follow a redirect from an overloaded master
    #[arg(long, conflicts_with = "environment")]
    pub(crate) redirect: bool,

    /// Print the raw JSON responses
    #[arg(long)]
    pub(crate) json: bool,

    #[command(flatten)]
    pub(crate) files: SubmitFileArgs,

    #[command(flatten)]
    discard: DiscardArgs,
}

const EXAMPLES: &str = "\
Examples:
  node submit --wait -- make -j4     passes on output and exit code
  node submit --project -- python3 fit.py
  node submit --project --detach -- python3 fit.py
  node submit --input fit.py --output model.bin -- python3 fit.py
  node submit sleep.run '{\"ms\":500}'
  node submit --wait primes.count '{\"n\":100000}'
  node submit --wait -- tar cz /srv > srv.tgz
  node submit --shell bash -- 'make test-{1..3} &> log'
  node submit --key report-7 --attempts 5 reports.build '{\"month\":7}'
  node submit resize.run --input photo.jpg --output small.jpg
  node submit --file jobs.ndjson
  node submit --file jobs.ndjson --wait > results.ndjson
  node submit --file jobs.ndjson --batch july

If submitting a file is interrupted (Ctrl-C, kill -9, a lost connection), run
the same command again within 20 hours, with the same master.
It sends only the jobs that were not accepted yet; --again sends all of them.
After a complete run, the same command submits all jobs again. Equal lines are
separate jobs unless they have the same KEY.

With --file and --wait, standard output has one line of JSON for each job, in
order of completion: LINE, KEY if the file has one, JOB_ID, STATUS,
REASON, and RESULT byte for byte. The exit code is 1 if any job failed or
the output in its result is truncated.

Without --wait, the id and the status of the job are printed. With --wait, its
RESULT is printed; the id goes to standard error as soon as the job is accepted.
For NOK, BURIED and CANCELLED the exit code is 1 and standard error has the
reason. If the job has not finished within the time limit, the exit code is 6.

The output of shell.run arrives complete and unchanged, however long it is. If
it is read too slowly, the command pauses, for at most 5 minutes. While this
machine sleeps, the command continues; its last 32 MiB are kept. If output is
missing, standard error says so and the exit code is not 0.";

/// Submits the job or the file, and returns the exit code.
pub(crate) fn run(mut args: SubmitArgs) -> CliResult {
    let target = args.for_make.then(|| make::MakeTarget::target_or_exec(&mut args.command)).transpose();
    let target = target.map_err(|error| format!("cannot run the Makefile recipe: {error}"))?;
    if args.for_make {
        args.job.env.extend(make::makefile_exports());
    }
    args.take_assignments();
    if !args.dry_run {
        args.job.target_dependency_master(&mut args.to)?;
    }
    if args.target.as_ref().is_some_and(|target| !target.is_shell()) {
        args.job.expect_other_service();
    }
    args.job.find_project(&args.command)?;
    args.job.complete(&mut args.files.input, &args.files.dataset).map_err(CommandError::usage)?;
    let mut outside = OutsideOptions::new(args.job.project.get(), args.files.typed_paths(), &args.discard.discard);
    args.enter_project()?;
    check_patterns(&args.job.take).map_err(CommandError::usage)?;
    args.job.prepare_software(&args.files.input)?;
    let can_repeat = args.can_repeat();
    loop {
        let origin = JobOrigin::here(args.job.project.get(), args.is_private(), &args.job.options());
        let check = outside.check(&args.job, origin, can_repeat);
        let code = match &args.file {
            Some(file) => Some(job_file::submit(&args, file, &check)?),
            None => one_job::submit(&args, target.as_ref(), &check)?,
        };
        if let Some(code) = code {
            return Ok(code);
        }
        let mut added = SubmitFileArgs::default();
        outside.prepare_round(&check, &mut args.job, added.typed_paths());
        args.files.extend(added, args.job.project.get());
    }
}

impl SubmitArgs {
    /// Whether the job can be submitted once more, after an answer has supplied what it has lacked.
    fn can_repeat(&self) -> bool {
        self.file.is_none() && self.key.is_none() && !self.cancel_on_interrupt && !self.files.reads_stdin()
    }

    /// Whether the jobs have directories of their own.
    fn is_private(&self) -> bool {
        self.has_private_directory() || self.command.is_empty() && self.files.needs_private_directory()
    }

    /// Turns the `NAME=VALUE` words before the program into variables, as a shell does. They override `--env`.
    fn take_assignments(&mut self) {
        let is_name = |name: &str| name.starts_with(|it: char| !it.is_ascii_digit()) && name.chars().all(is_name_char);
        // The last word is the program, or the line for `--shell`.
        while let [first, _, ..] = &self.command[..]
            && let Some((name, value)) = first.split_once('=')
            && is_name(name)
        {
            self.job.env.push((name.to_owned(), value.to_owned()));
            self.command.remove(0);
        }
    }

    /// With `--project`, changes to the root, and rewrites the typed paths for it.
    fn enter_project(&mut self) -> CliResult<()> {
        let Some(project) = self.job.project.get() else { return Ok(()) };
        if self.command.is_empty() {
            let hint = format!("for many commands, use `{PROGRAM} each --project`");
            return Err(CommandError::usage("--project needs a command after `--`").with_hint(hint));
        }
        self.files.move_to_root(project);
        for path in &mut self.job.table.checkpoints {
            *path = project.at_root(path.as_ref()).to_string_lossy().into_owned();
        }
        let checkpoint = &mut self.job.table.job.options.checkpoint;
        *checkpoint = self.job.table.checkpoints.first().cloned().or(checkpoint.take());
        Ok(self.job.project.enter()?)
    }

    fn plan(&self) -> BatchPlan {
        let reads_stdin = self.files.reads_stdin() || self.file.as_deref().is_some_and(is_dash);
        let settings = PlanSettings {
            withholds_input: !reads_stdin && has_piped_input(),
            wait: self.time_limit(),
            default_bash: self.default_bash(),
            max_running: self.jobs,
            stores_limit: self.jobs.is_some(),
            // With `--wait`, standard output is reserved for the results.
            shows_answers: self.json && self.wait.is_none(),
            is_private: !self.files.input.is_empty(),
            flattened: self.files.input.clone(),
            ..self.job.settings(self.again, self.for_make || self.workdir.is_none())
        };
        self.job.plan(&self.to, settings)
    }

    /// Builds the job from the arguments. The error names the invalid argument.
    fn submit(&self) -> Result<Submit, String> {
        let target = &self.target().ok_or("SERVICE.METHOD is missing")?;
        let params = match (&self.params, self.command.as_slice()) {
            (Some(params), _) => params.clone(),
            (None, []) => Json::null(),
            (None, command) if target.is_shell() => {
                let mut spec = CommandSpec::new(self.in_shell(command)?);
                spec.dir = self.directory()?;
                spec.outputs.extend(self.merges().then(|| WHOLE_DIRECTORY.to_owned()));
                spec.to_params()
            }
            (None, _) => {
                return Err("only shell.run takes a command after `--`; expected PARAMS, a JSON value".to_owned());
            }
        };
        let mut submit = Submit {
            params,
            // The key makes it safe to submit the job again after a lost connection.
            key: Some(self.key.clone().unwrap_or_else(new_key)),
            follow: self.redirect,
            ..self.job.defaults(target)
        };
        // Apply `--env` and `--setup` now, because they affect which input files are collected. The other options
        // depend on the inputs, so `draft` applies them later.
        let setup = self.job.setup(self.shell.unwrap_or_else(work::default_shell));
        let command = CommandOptions { env: &self.job.env, setup: setup.as_ref(), ..CommandOptions::default() };
        command.apply(&mut submit, &mut self.job.options())?;
        Ok(submit)
    }

    /// `None` if the command does not wait for the job, and `Some(None)` if it waits without a limit.
    fn time_limit(&self) -> Option<Option<Duration>> {
        let awaits_files = !self.detach && (self.files.has_outputs() || self.job.project.get().is_some());
        self.wait.map(|wait| wait.0).or(awaits_files.then_some(None))
    }

    fn is_shell(&self) -> bool {
        self.target().is_some_and(|target| target.is_shell())
    }

    fn target(&self) -> Option<ServiceMethod> {
        self.target.clone().or_else(|| "shell.run".parse().ok().filter(|_| !self.command.is_empty()))
    }

    /// The setup of a job file runs in `sh`, like the file's own lines.
    fn default_bash(&self) -> DefaultBash {
        let is_default = self.shell.is_none() && self.file.is_none() && work::default_shell() == Shell::Bash;
        DefaultBash { command: is_default && self.as_line, setup: is_default && self.job.has_setup() }
    }

    /// Wraps the command in a shell, if `--shell` is given, or the command is a line or an inherited shell function.
    fn in_shell(&self, command: &[String]) -> Result<Vec<String>, String> {
        let is_function = self.job.inherited.as_ref().is_some_and(|inherited| inherited.has_function(&command[0]));
        let implied = is_function.then_some(Shell::Bash).or(self.as_line.then(work::default_shell));
        let Some(shell) = self.shell.or(implied) else { return Ok(command.to_vec()) };
        let line = match command {
            [line] => line.clone(),
            _ if shell == Shell::Cmd => return Err("--shell cmd takes the command as one argument".to_owned()),
            // Quote the words, because the user's own shell has already expanded them.
            words => quoted_line(words),
        };
        Ok(shell.words().iter().map(|word| (*word).to_owned()).chain([line]).collect())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser, Debug)]
    struct SubmitCommandLine {
        #[command(flatten)]
        submit: SubmitArgs,
    }

    fn parsed(words: &[&str]) -> Result<SubmitArgs, clap::Error> {
        SubmitCommandLine::try_parse_from(["submit"].iter().chain(words)).map(|line| line.submit)
    }

    pub(super) fn args(words: &[&str]) -> SubmitArgs {
        parsed(words).unwrap_or_else(|error| panic!("{words:?}: {error}"))
    }

    fn params_without_dir(args: &SubmitArgs) -> String {
        let mut spec = CommandSpec::parse(&args.submit().unwrap().params);
        spec.dir = None;
        spec.to_params().to_string()
    }

    #[test]
    fn options_become_the_fields_of_the_job() {
        let words = [
            "--priority",
            "9",
            "--delay",
            "1m",
            "--timeout",
            "2",
            "--attempts",
            "5",
            "--key",
            "k",
            "--redirect",
            "a.b",
            "[1]",
        ];
        let submit = args(&words).submit().unwrap();
        assert_eq!((submit.service.as_str(), submit.method.as_str(), submit.params.as_str()), ("a", "b", "[1]"));
        assert_eq!(
            (submit.priority, submit.delay, submit.timeout),
            (9, Duration::from_secs(60), Some(Duration::from_secs(2)))
        );
        assert_eq!((submit.attempts, submit.key.as_deref(), submit.follow), (Some(5), Some("k"), true));
        let plain = args(&["a"]).submit().unwrap();
        assert_eq!((plain.method.as_str(), plain.params.as_str(), plain.priority), ("run", "null", 4));
        assert_eq!((plain.timeout, plain.attempts, plain.wait), (None, None, None));
    }

    #[test]
    fn a_command_runs_in_the_current_directory_or_returns_its_files() {
        let here = std::env::current_dir().unwrap();
        for (line, dir, is_merged) in [
            ("--wait -- ls", here.to_str(), false),
            ("-- sh -c echo>a", here.to_str(), false),
            ("--wait -- echo a", None, false),
            ("--workdir . -- ls", Some("."), false),
            ("--wait --input a -- ls", None, true),
            ("--wait --setup make -- ls", None, true),
            ("--wait --after b -- ls", None, true),
            ("--wait --checkpoint state -- ls", None, true),
            ("--wait --input a --output b -- ls", None, false),
            ("--wait --input a --batch b -- ls", None, false),
            ("--input a -- ls", None, false),
        ] {
            let spec = CommandSpec::parse(&args(&Vec::from_iter(line.split(' '))).submit().unwrap().params);
            assert_eq!((spec.dir.as_deref(), spec.outputs == [WHOLE_DIRECTORY]), (dir, is_merged), "{line}");
        }
    }

    #[test]
    fn every_job_gets_a_unique_key() {
        let key = || args(&["a"]).submit().unwrap().key.unwrap();
        let one = key();
        let other = key();
        assert!(one != other && one.len() == 36 && one.as_bytes()[14] == b'4', "{one}");
    }

    #[test]
    fn bad_arguments_are_refused_with_what_was_expected() {
        for (words, what) in [
            (&["a", "{\"n\":x}"][..], "not JSON: expected value at column 6"),
            (&["a.b.c"], "SERVICE.METHOD"),
            (&["--priority", "10", "a"], "from 0 to 9"),
            (&["--attempts", "0", "a"], "from 1 to 100"),
            (&["--delay", "31days", "a"], "expected seconds"),
            (&["--delay", "721h", "a"], "0 to 30 days"),
            (&["--timeout", "0", "a"], "1 ms to 365 days"),
            (&["--key", "", "a"], "1 to 128 bytes"),
            (&["--to", "91010", "a"], "port"),
            (&[], "SERVICE.METHOD"),
            (&["--file", "f", "a"], "cannot be used with"),
            (&["--file", "f", "--redirect"], "cannot be used with"),
            (&["--skip-bad", "a"], "cannot be used with"),
        ] {
            let error = parsed(words).unwrap_err().to_string();
            assert!(error.contains(what), "{words:?}: {error}");
        }
        assert!(args(&["sleep.run", "--", "ls"]).submit().unwrap_err().contains("shell.run"));
    }

    #[test]
    fn assignments_before_the_program_become_its_variables() {
        for (line, expected) in [
            ("--env X=0 -- X=1 _y=a=b make Z=2", r#"{"command":["make","Z=2"],"env":{"X":"1","_y":"a=b"}}"#),
            ("-- ./a=b c", r#"{"command":["./a=b","c"]}"#),
            ("-- 1=2 c", r#"{"command":["1=2","c"]}"#),
            ("--shell sh -- X= ls -l", r#"{"command":["sh","-c","ls -l"],"env":{"X":""}}"#),
            ("--shell sh -- X=1;ls", r#"{"command":["sh","-c","X=1;ls"]}"#),
        ] {
            let mut args = args(&Vec::from_iter(line.split(' ')));
            args.take_assignments();
            assert_eq!(params_without_dir(&args), expected, "{line}");
        }
    }

    #[test]
    fn a_command_follows_two_dashes_and_keeps_its_own_options() {
        let args = args(&["--wait", "shell.run", "--", "ls", "--all", "-l"]);
        assert_eq!(args.wait, Some(WaitLimit(None)));
        assert_eq!(params_without_dir(&args), r#"{"command":["ls","--all","-l"]}"#);
        let in_bash = |words: &[&str]| params_without_dir(&self::args(&[&["--shell", "bash", "--"], words].concat()));
        assert_eq!(in_bash(&["a | b"]).as_str(), r#"{"command":["bash","-c","a | b"]}"#);
        assert_eq!(in_bash(&["echo", "$a"]).as_str(), r#"{"command":["bash","-c","echo '$a'"]}"#);
        assert!(parsed(&["shell.run", "{}", "--", "ls"]).is_err(), "one or the other");
    }
}
