//! Recreates the directory of a job, with a script that starts its command as a worker would. Nothing is executed.
//!
//! The inputs go into `files/`, so that none can overwrite the script. Every string from the job is shell-quoted.

use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_files::local::with_path;
use mutirao_files::{TreeNode, TreePath, listing};
use mutirao_wire::JobRecord;
use mutirao_wire::command::{CommandSpec, SANDBOXED_VARIABLE};
use mutirao_wire::conda::BUNDLE;
use mutirao_wire::files::{OUTPUT_FILE, STDIN_FILE};
use mutirao_wire::project::ROOT_VARIABLE;
use mutirao_wire::shell::{self, quoted, quoted_line};
use mutirao_wire::text::one_line;
use serde_json::{Map, Value};

use super::outputs::JobOutputs;
use super::provenance::{OUTDATED, Provenance, name};
use super::saved::SavedOutputs;
use crate::connection::Connection;
use crate::project::Project;

/// The name of the script.
pub const SCRIPT: &str = "run.sh";

/// A shell snippet that installs the conda bundle if necessary, and exports its activation variables.
const ACTIVATE: &str = r#"[ -n "$BASH_VERSION" ] || exec bash "$job_top/run.sh"
[ -e "$job_top/conda/activation" ] || (cd "$job_top/conda" && rm -rf env home && env -i PATH="$PATH" \
    $(env | grep -iE '^[a-z]+_proxy=' | tr -d ' ') bash install.sh) >&2
unset PYTHONPATH PYTHONHOME
export PYTHONNOUSERSITE=1
{
    read -r -d '' job_pair
    while IFS= read -r -d '' job_pair; do
        case $job_pair in PATH=*) job_path=${job_pair#PATH=} ;; *) export "$job_pair" ;; esac
    done
} <"$job_top/conda/activation""#;

/// A job to reproduce, with the constants from the worker's crates that this crate cannot import.
pub struct Reproduction<'a> {
    pub record: &'a JobRecord,
    /// The job's provenance, with its inputs loaded.
    pub provenance: &'a Provenance,
    /// The lines of the script's first comment.
    pub heading: &'a [String],
    /// The script that installs a conda bundle.
    pub conda_installer: &'a str,
    /// The variables that tell numeric libraries the number of slots.
    pub thread_variables: &'a [&'a str],
}

impl Reproduction<'_> {
    /// Writes everything into `dir`, which must be new or empty. Returns a warning for each thing that cannot be
    /// reproduced.
    pub fn write(&self, master: &Connection, dir: &Path) -> io::Result<Vec<String>> {
        let mut spec = match &self.provenance.spec {
            Some(spec) if spec.resident.is_none() => spec.clone(),
            None if self.provenance.is_command => {
                return Err(io::Error::other(
                    "the master does not keep a command of more than 4 KiB after its job has succeeded, \
                         so this job cannot be reproduced",
                ));
            }
            _ => return Err(io::Error::other("only commands can be reproduced, not calls of services or from Python")),
        };
        let hidden = spec.remove_hidden_env();
        spec.check().map_err(io::Error::other)?;
        if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(with_path(dir)(io::Error::other("expected a new or empty directory")));
        }
        let files = dir.join("files");
        let saved = SavedOutputs::default().for_job(&self.record.view.job_id);
        saved.make_dir(&files).map_err(with_path(dir))?;
        let write = |path: PathBuf, mode, mut bytes: &[u8]| {
            saved.files.write(&path, mode, &mut bytes).map_err(with_path(&path))
        };
        let mut tree = self.provenance.tree.clone();
        let outputs =
            spec.outputs.iter().chain(&spec.optional_outputs).filter(|it| !spec.without_directories.contains(it));
        let checkpoints = self.record.options.checkpoint.iter().chain(&spec.checkpoints).filter_map(TreePath::parse);
        for output in outputs.filter_map(|path| listing::unescape(path)).chain(checkpoints) {
            // This fails harmlessly for a top-level output, or if an input is in the way.
            let _: io::Result<()> = tree.insert(output.parent(), TreeNode::DIRECTORY);
        }
        let inputs = JobOutputs::for_inputs(master, &self.record.view.job_id, tree);
        let bundle = spec.conda.as_ref().map(|_| name(BUNDLE));
        inputs.save_all(&files, &TreePath::default(), bundle.as_slice(), &saved)?;
        let mut conda_variables = Map::new();
        if let Some(bundle) = bundle {
            let bundle_dir = dir.join("conda").join(BUNDLE);
            inputs.save_below(&bundle, &bundle_dir, &saved)?;
            write(bundle_dir.with_file_name("install.sh"), 0o666, self.conda_installer.as_bytes())?;
            if let Ok(text) = fs::read(bundle_dir.join("variables.json")) {
                conda_variables = serde_json::from_slice(&text)?;
            }
        }
        if let Some(text) = &spec.stdin {
            write(dir.join(STDIN_FILE), 0o666, text.as_bytes())?;
        }
        write(dir.join("inputs.sha256"), 0o666, &Vec::from_iter(self.provenance.hashes().flat_map(checksum_line)))?;
        // Keep the script private, because it contains the values of `--env`.
        write(dir.join(SCRIPT), 0o700, self.script(&spec, &conda_variables).as_bytes())?;
        let mut gaps = self.limitations(&spec);
        if !hidden.is_empty() {
            let names = hidden.join(", ");
            gaps.push(format!("only the job's owner can read {names}; export your own before you run the script"));
        }
        Ok(gaps)
    }

    fn limitations(&self, spec: &CommandSpec) -> Vec<String> {
        let mut gaps = Vec::new();
        if spec.inherited.is_some() {
            gaps.push("the variables of --inherit-env are missing; export them before you run the script".to_owned());
        }
        if self.provenance.is_outdated {
            gaps.push(OUTDATED.to_owned());
        }
        if let Some(dir) = shared_dir(spec) {
            gaps.push(format!("the job ran in {dir:?}, whose files were not stored; the script runs there too"));
        } else if !self.provenance.has_directory {
            gaps.push(
                "the job ran in the directory of its worker, whose files were not stored; copy any files \
                 that it reads into files/ before you run the script"
                    .to_owned(),
            );
        }
        gaps.extend(spec.datasets_in_place.keys().map(|path| {
            format!(
                "the dataset {path:?} was not stored, and is read in place, so it may have changed since \
                     the job ran"
            )
        }));
        gaps
    }

    fn script(&self, spec: &CommandSpec, conda_variables: &Map<String, Value>) -> String {
        let Provenance { tree, main_input, has_directory, .. } = self.provenance;
        let JobRecord { view, options, .. } = self.record;
        let word = |text: &str| quoted(text.as_bytes());
        let mut lines = vec!["#!/bin/sh".to_owned()];
        lines.extend(self.heading.iter().map(|line| format!("# {}", one_line(line))));
        lines.push("set -e\njob_top=$(CDPATH= cd -- \"$(dirname -- \"$0\")\" && pwd)".into());
        lines.extend(spec.conda.as_ref().map(|_| ACTIVATE.to_owned()));
        lines.extend(self.limitations(spec).iter().map(|gap| format!("printf 'warning: %s\\n' {} >&2", word(gap))));
        lines.push(format!("cd -- {}", shared_dir(spec).map_or("\"$job_top/files\"".into(), word)));
        if let Some(project) = &spec.project {
            let dir = quoted(&Project::of_job(project).dir.to_bytes());
            lines.push(format!("export {ROOT_VARIABLE}=\"$PWD\"\nmkdir -p ./{dir}\ncd ./{dir}"));
        }
        let slots = options.needs.slots();
        let id = word(view.job_id.as_str());
        lines.push(format!(
            "export JOB_ID={id} ATTEMPT={} JOB_SLOTS={slots} {SANDBOXED_VARIABLE}=0",
            view.attempt.max(1)
        ));
        lines.extend(options.needs.memory().map(|bytes| format!("export JOB_MEMORY={bytes}")));
        // The only file of a project is not the job's input.
        let main_input = main_input.as_ref().filter(|input| spec.project.is_none() || **input == name(STDIN_FILE));
        let input = main_input.map(|input| format!("\"$job_top/files/\"{}", quoted(&input.to_bytes())));
        if *has_directory {
            let within = if tree.get(&name(OUTPUT_FILE)).is_some() { "" } else { "files/" };
            lines.push(format!("export FILES=\"$job_top/files\" OUTPUT=\"$job_top/{within}{OUTPUT_FILE}\""));
            lines.extend(input.as_ref().map(|path| format!("export INPUT={path}")));
        }
        // A shell cannot export a name such as `a.b`, so `env` sets those.
        let mut unusual = String::new();
        let conda_variables = conda_variables
            .iter()
            .map(|(key, it)| (key.clone(), it.as_str().map_or_else(|| it.to_string(), str::to_owned)));
        for (key, value) in conda_variables.chain(spec.env.clone()) {
            if is_identifier(&key) {
                lines.push(format!("export {key}={}", word(&value)));
            } else {
                unusual += &(word(&format!("{key}={value}")) + " ");
            }
        }
        let env = if unusual.is_empty() { unusual } else { format!("env -- {unusual}") };
        if slots > 1 {
            let limit = |key| format!("export {key}=\"${{{key}:-${{OMP_NUM_THREADS:-{slots}}}}}\"");
            lines.extend(self.thread_variables.iter().map(limit));
        }
        lines.extend(spec.conda.as_ref().map(|_| "export PATH=\"$job_path:$PATH\"".to_owned()));
        let required = spec.terminal.iter().flat_map(|terminal| &terminal.required).filter(|key| is_identifier(key));
        lines.extend(required.map(|key| format!(": \"${{{key}?the job needs this variable}}\"")));
        if let Some(setup) = &spec.setup {
            lines.push("export SETUP_DIR=\"$PWD\"".into());
            lines.push(format!(
                "[ -e \"$job_top/setup-done\" ] || (exec {env}{}) </dev/null >&2",
                quoted_line(&setup.command)
            ));
            lines.push(": >\"$job_top/setup-done\"".into());
        }
        let command =
            spec.line.as_ref().map_or_else(|| quoted_line(&spec.command), |line| format!("sh -c {}", word(line)));
        let stdin = match input.zip(main_input) {
            _ if spec.stdin.is_some() => format!("\"$job_top/{STDIN_FILE}\""),
            Some((path, input)) if !opens_input_itself(spec, &input.to_string()) => path,
            _ => "/dev/null".to_owned(),
        };
        lines.push(format!("exec {env}{command} <{stdin}\n"));
        lines.join("\n")
    }
}

fn shared_dir(spec: &CommandSpec) -> Option<&str> {
    spec.dir.as_deref().filter(|dir| *dir != ".")
}

fn is_identifier(key: &str) -> bool {
    key.starts_with(|first: char| !first.is_ascii_digit())
        && key.chars().all(|it| it.is_ascii_alphanumeric() || it == '_')
}

/// Whether a command refers to its only input by name. If so, a worker does not pass that file as standard input.
fn opens_input_itself(spec: &CommandSpec, input: &str) -> bool {
    let is_on_path = spec.command.first().is_some_and(|program| !program.contains('/'));
    let mut texts = spec.texts().skip(is_on_path.into());
    input != STDIN_FILE
        && texts.any(|text| shell::mentions_file(text, input) || shell::mentions_variable(text, "INPUT"))
}

/// A line for `sha256sum --check`, which marks escaped names with a backslash.
fn checksum_line((path, hash): (&TreePath, String)) -> Vec<u8> {
    let escape = |byte: u8| if b"\\\n\r".contains(&byte) { byte.escape_ascii().collect() } else { vec![byte] };
    let escaped = Vec::from_iter(path.to_bytes().into_iter().flat_map(escape));
    let mark = if escaped.len() > path.len() { "\\" } else { "" };
    [format!("{mark}{hash}  files/").as_bytes(), &escaped, b"\n"].concat()
}
