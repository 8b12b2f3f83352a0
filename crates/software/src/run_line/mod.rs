//! Makes *run lines* work in jobs: commands that begin with `uv run`, `pixi run`, `poetry run` or `conda run`.
//!
//! The first run line in a command decides the environment, which the user's own tool prepares. The command is sent as
//! it is, and the bundle gets a *launcher* in the place of each of these tools. So a run line in a script or a Makefile
//! is handled like one on the command line, and no worker's tool ever chooses other versions.
//!
//! ```text
//!   launcher.sh   the launcher; the client runs it too, so that there is one parser of these tools' options
//!   prepare       has the tool prepare the environment of a run line
//!   pixi_tasks    translates a pixi manifest's tasks and activation for the launcher
//! ```

pub(crate) mod pixi_tasks;
mod prepare;
#[cfg(all(test, unix))]
mod tests;

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use mutirao_client::files::bundle::SoftwareBundle;
use mutirao_wire::batch::digest;
use mutirao_wire::shell::{self, quoted, quoted_line};
pub(crate) use prepare::poetry_environment;

use crate::cache::variant_of;
use crate::managers::tool;

const LAUNCHER: &str = include_str!("launcher.sh");

/// The directory of the launchers in a bundle.
const LAUNCHERS: &str = "launchers";

const TOOLS: [&str; 6] = ["uv", "pixi", "poetry", "conda", "mamba", "micromamba"];

/// A call of a tool's `run`.
#[derive(Clone, Debug, Default)]
pub struct RunLine {
    tool: &'static str,
    /// The directory in which its command starts.
    dir: PathBuf,
    /// The directory of the manifest that the tool finds.
    project: Option<PathBuf>,
    /// The inline metadata of the script that it runs (PEP 723).
    metadata: String,
    /// The first word of its command.
    program: String,
    /// The options that decide its packages, each as `NAME=VALUE`.
    selection: Vec<String>,
    /// Those and the other options that concern the installation, as the tool takes them.
    options: Vec<String>,
    /// More shell code for the launcher.
    functions: String,
}

impl RunLine {
    /// The first run line of a command that starts in `dir`, if the user has its tool. A `command` of one word may be a
    /// shell line.
    pub fn find(command: &[String], dir: &Path) -> Option<RunLine> {
        let commands = if let [line] = command { shell::simple_commands(line) } else { vec![command.to_owned()] };
        let mut dir = dir.to_owned();
        for words in commands {
            if let [first, target] = &words[..]
                && first == "cd"
            {
                dir.push(target);
            } else if let Some(found) = RunLine::among(&words, &dir) {
                return Some(found);
            }
        }
        None
    }

    /// The run line in one simple command. It may follow a program such as `timeout`, or be a script's `#!` line.
    fn among(words: &[String], dir: &Path) -> Option<RunLine> {
        let interpreter = interpreter_of(&dir.join(words.first()?));
        let words = Vec::from_iter(interpreter.iter().chain(words).map(String::as_str));
        words.iter().enumerate().find_map(|(at, word)| match TOOLS.into_iter().find(|tool| tool == word) {
            Some(name) => tool(name).and_then(|_| RunLine::parse(name, &words[at + 1..], dir)),
            None if word.ends_with("sh") && words.get(at + 1) == Some(&"-c") => {
                RunLine::find(&[(*words.get(at + 2)?).to_owned()], dir)
            }
            None => None,
        })
    }

    /// `None` unless the arguments are those of `run`.
    pub(crate) fn parse(tool: &'static str, arguments: &[&str], dir: &Path) -> Option<RunLine> {
        let mut describe = Command::new("bash");
        describe.args(["-c", &format!("sent_tool=describe\n{LAUNCHER}"), tool]).args(arguments).current_dir(dir);
        for name in ["BASH_ENV", "JOB_PROJECT", "MUTIRAO_FILES"] {
            describe.env_remove(name);
        }
        let printed = String::from_utf8(describe.stdin(Stdio::null()).output().ok()?.stdout).ok()?;
        let mut fields = printed.split_terminator('\0').map(str::to_owned);
        let dir = fields.next()?.into();
        let project = fields.next().filter(|project| !project.is_empty()).map(PathBuf::from);
        let metadata = fields.next()?;
        let program = fields.next()?;
        let count = fields.next()?.parse().ok()?;
        let selection = fields.by_ref().take(count).collect();
        let options = fields.collect();
        Some(RunLine { tool, dir, project, metadata, program, selection, options, functions: String::new() })
    }

    /// What `conda run` would need to find an environment that has one of these names.
    pub(crate) fn for_conda(names: impl Iterator<Item = String>) -> RunLine {
        RunLine { tool: "conda", selection: names.map(|name| format!("--name={name}")).collect(), ..RunLine::default() }
    }

    /// The tool and its options, for a message.
    pub(crate) fn summary(&self) -> String {
        let words = [self.tool, "run"].into_iter().chain(self.options.iter().map(String::as_str));
        shell::readable_line(&Vec::from_iter(words))
    }

    fn family(&self) -> &'static str {
        if self.tool.ends_with("mamba") { "conda" } else { self.tool }
    }

    /// The text of the launchers for this line's environment. Jobs have a copy of `root`.
    fn launcher(&self, root: Option<&Path>) -> String {
        let project = self.project.as_deref().unwrap_or("/dev/null".as_ref());
        let project = root.and_then(|root| project.strip_prefix(root).ok()).unwrap_or(project);
        format!(
            "#!/usr/bin/env bash\nsent_tool={}\nsent_project={}\nsent_selection=({})\nsent_metadata={}\n{}\n{LAUNCHER}",
            self.family(),
            quoted(project.as_os_str().as_encoded_bytes()),
            quoted_line(&self.selection),
            quoted(self.metadata.as_bytes()),
            self.functions
        )
    }

    /// Adds a launcher for each tool that the user has to the bundle of this line's environment.
    pub(crate) fn add_launchers(&self, mut bundle: SoftwareBundle, root: Option<&Path>) -> io::Result<SoftwareBundle> {
        // The solvers are on many machines whose users never run them.
        let is_wanted = |name: &&str| tool(name).is_some() && (!name.ends_with("mamba") || self.family() == "conda");
        let names = Vec::from_iter(TOOLS.into_iter().filter(is_wanted));
        if names.is_empty() {
            return Ok(bundle);
        }
        let text = self.launcher(root);
        let environment = bundle.environment.take();
        let project_sources = std::mem::take(&mut bundle.project_sources);
        let failure_note = bundle.failure_note.take();
        let mut bundle = variant_of(bundle, digest(names.iter().chain([&&*text])), |dir| {
            fs::create_dir(dir.join(LAUNCHERS))?;
            names.iter().try_for_each(|name| fs::write(dir.join(LAUNCHERS).join(name), &text))
        })?;
        bundle.environment = environment;
        bundle.project_sources = project_sources;
        bundle.failure_note = failure_note;
        Ok(bundle)
    }
}

/// The words of a script's `#!` line.
fn interpreter_of(script: &Path) -> Vec<String> {
    let mut start = Vec::new();
    // Opening a pipe would wait for a writer.
    if script.is_file() {
        let _: io::Result<usize> = File::open(script).and_then(|file| file.take(256).read_to_end(&mut start));
    }
    let text = String::from_utf8_lossy(&start);
    let line = text.strip_prefix("#!").and_then(|rest| rest.lines().next());
    line.map(|line| shell::simple_commands(line).concat()).unwrap_or_default()
}
