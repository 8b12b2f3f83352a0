//! Scans a command and the scripts that it refers to for Slurm variables and commands, to decide which Slurm variables
//! the job needs. Unreadable files are treated as empty.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use mutirao_os::fingerprints::{directory_of_program, read_script};
use mutirao_wire::shell::{self, is_name_char};

pub(super) const ID_VARIABLES: [&str; 2] = ["SLURM_JOB_ID", "SLURM_JOBID"];

/// The Slurm commands that work only with the allocation's real job id.
const SLURM_COMMANDS: [&str; 8] = ["srun", "sbcast", "sgather", "scontrol", "squeue", "sacct", "sstat", "seff"];

/// The limits of one search. Each lookup may cost a round trip to a file server.
const MAX_SCRIPTS: usize = 16;
const MAX_LOOKUPS: usize = 300;

/// Returns the value that an environment variable has for the command.
type VariableLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

#[derive(Default)]
pub(super) struct SlurmMentions {
    /// The command and its scripts, without their comment lines.
    texts: Vec<String>,
    /// Whether the command uses an existing directory named after the job id, which some clusters' prologs create.
    uses_job_directory: bool,
}

impl SlurmMentions {
    /// Searches a command that starts in `dir`.
    pub(super) fn of(line: String, dir: &Path, variable: VariableLookup<'_>) -> SlurmMentions {
        let mut found = SlurmMentions { texts: vec![line], ..SlurmMentions::default() };
        let mut assigned = BTreeMap::new();
        let mut dirs = vec![dir.to_owned()];
        let mut seen = BTreeSet::new();
        for index in 0..MAX_SCRIPTS {
            let Some(text) = found.texts.get(index).cloned() else { break };
            let mut previous = String::new();
            for word in shell::unexpanded_words(&text) {
                let (name, typed) = word.split_once('=').unwrap_or(("", &word));
                let lookup = |name: &str| assigned.get(name).cloned().or_else(|| variable(name));
                let value = shell::expanded(typed, &lookup);
                if let Some(at) = ID_VARIABLES.iter().find_map(|id| typed.find(id)) {
                    let end = typed[at..].find('/').map_or(typed.len(), |length| at + length);
                    let path = shell::expanded(&typed[..end], &lookup);
                    found.uses_job_directory |= path.starts_with('/') && Path::new(&path).is_dir();
                }
                if previous == "cd" {
                    dirs.push(dir.join(&value));
                }
                let mut candidates = Vec::new();
                if value.contains(['/', '.']) || index == 0 {
                    candidates.extend(dirs.iter().map(|dir| dir.join(&value)));
                }
                if (index == 0 || value.contains('.'))
                    && value.starts_with(char::is_alphabetic)
                    && seen.len() < MAX_LOOKUPS
                {
                    let on_path = directory_of_program(&value, variable("PATH").unwrap_or_default().as_ref());
                    candidates.extend(on_path.map(|dir| dir.join(&value)));
                }
                // Opening a device or a stream of the worker could block or consume its data.
                candidates
                    .retain(|path| !path.starts_with("/dev") && seen.len() < MAX_LOOKUPS && seen.insert(path.clone()));
                // Skip system scripts such as GNU parallel, which may mention Slurm without using it.
                for script in
                    candidates.iter().filter(|path| !path.starts_with("/usr/bin")).filter_map(|it| read_script(it))
                {
                    let lines = script.lines().filter(|line| !line.trim_start().starts_with('#'));
                    found.texts.push(Vec::from_iter(lines).join("\n"));
                }
                assigned.insert(name.to_owned(), value);
                previous = word;
            }
        }
        found
    }

    pub(super) fn has(&self, name: &str) -> bool {
        let has = |text: &String| text.contains(name) && text.split(|it| !is_name_char(it)).any(|word| word == name);
        self.texts.iter().any(has)
    }

    pub(super) fn has_job_id(&self) -> bool {
        ID_VARIABLES.iter().any(|name| self.has(name))
    }

    pub(super) fn needs_real_id(&self) -> bool {
        self.uses_job_directory || SLURM_COMMANDS.iter().any(|name| self.has(name))
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_real_id_is_needed_only_for_the_commands_and_directories_of_slurm() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("local/7")).unwrap();
        fs::write(dir.path().join("local/fit.py"), "# srun\nos.environ['SLURM_JOBID']").unwrap();
        fs::write(dir.path().join("run"), "#!/bin/sh\ncd local; python3 fit.py; ./run").unwrap();
        let variable = |name: &str| match name {
            "HOME" => Some(dir.path().display().to_string()),
            _ => ID_VARIABLES.contains(&name).then(|| "7".to_owned()),
        };
        for (line, expected) in [
            ("echo $MY_SLURM_JOB_ID", (false, false)),
            ("sh run", (true, false)),
            ("/usr/bin/srun \"$HOME\"/run", (true, true)),
            ("mkdir ~/scratch/${SLURM_JOB_ID:-$$}", (true, false)),
            ("base=~/local; cd \"$base/${SLURM_JOB_ID}/x\"", (true, true)),
        ] {
            let found = SlurmMentions::of(line.to_owned(), dir.path(), &variable);
            assert_eq!((found.has_job_id(), found.needs_real_id()), expected, "{line}");
        }
    }
}
