//! The provenance of a job's result: its command, software and inputs, as far as its master still has them.

use std::io;
use std::time::Duration;

use mutirao_files::after::MAX_SELECTED;
use mutirao_files::link::{LinkPool, LinkRequest, TransferPeer};
use mutirao_files::worker::main_input;
use mutirao_files::{MAX_ENTRIES, Tree, TreePath, listing};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::conda::BUNDLE;
use mutirao_wire::files::{PARAMS_FILE, PARAMS_MARK};
use mutirao_wire::shell::quoted_line;
use mutirao_wire::{JobRecord, is_shell};

use super::open_link;
use super::outputs::JobOutputs;
use crate::connection::Connection;

/// The command and inputs that produced a job's result.
#[derive(Default)]
pub struct Provenance {
    /// The job's command. `None` for other services, or if the master has dropped long parameters.
    pub(super) spec: Option<CommandSpec>,
    pub(super) is_command: bool,
    pub(super) has_directory: bool,
    /// All files in the job's directory at its start, including its conda bundle.
    pub(super) tree: Tree,
    pub(super) main_input: Option<TreePath>,
    /// Whether the files of the job's dependencies are missing, or differ from those that it ran with.
    pub is_outdated: bool,
}

/// Explains [`Provenance::is_outdated`].
pub const OUTDATED: &str =
    "the job's --after jobs have changed, expired or not finished, so their files may differ or be missing";

pub(super) fn name(text: &str) -> TreePath {
    TreePath::default().child(text.as_ref())
}

impl Provenance {
    /// Builds the provenance from a job's record. [`Provenance::load_inputs`] adds the inputs.
    pub fn of(JobRecord { view, params, options, .. }: &JobRecord) -> Provenance {
        let is_command =
            view.service.as_ref().zip(view.method.as_ref()).is_some_and(|(service, method)| is_shell(service, method));
        Provenance {
            spec: if is_command { params.as_ref().map(CommandSpec::parse) } else { None },
            has_directory: options.after.is_some() || options.checkpoint.is_some(),
            is_command,
            ..Provenance::default()
        }
    }

    /// Fetches the names and hashes of the inputs. Fails for another user's job.
    pub fn load_inputs(&mut self, master: &Connection, record: &JobRecord) -> io::Result<()> {
        let job = &record.view.job_id;
        let request = LinkRequest { job_id: Some(job.to_string()), inputs: true, ..LinkRequest::default() };
        let pool = LinkPool::default();
        let connect = |_| open_link(master);
        let peer =
            TransferPeer { timeout: Duration::ZERO, ..TransferPeer::new(&pool, Some(&connect), request, &|| Ok(())) };
        let answer = peer.roots()?;
        self.is_outdated = answer.is_exact != Some(true);
        self.has_directory |= !answer.roots.is_empty();
        let read = |root, max| listing::read(root, max, &mut |level| peer.load_listings(level));
        for root in answer.roots {
            self.tree.merge_missing(&read(root, MAX_ENTRIES)?);
        }
        if self.tree.remove(&name(PARAMS_MARK)).is_some()
            && self.is_command
            && let Some(file) = self.tree.file(PARAMS_FILE)
        {
            let mut text = Vec::new();
            JobOutputs::for_inputs(master, job, Tree::default()).copy(file, &mut text)?;
            self.spec = Some(serde_json::from_slice::<serde_json::Value>(&text)?.into());
        }
        let datasets = self.spec.iter().flat_map(|spec| &spec.datasets).filter_map(|path| listing::unescape(path));
        self.main_input = main_input(&self.tree, &Vec::from_iter(datasets));
        if let Some(root) = answer.after {
            self.tree.merge_missing(&read(root, MAX_SELECTED)?);
        }
        Ok(())
    }

    /// The input files, each with its SHA-256 in hexadecimal.
    pub fn hashes(&self) -> impl Iterator<Item = (&TreePath, String)> {
        let bundle = name(BUNDLE);
        let files = self.tree.files().filter(move |(path, _)| !path.is_below(&bundle));
        files.map(|(path, file)| (path, file.content.to_string()[..64].to_owned()))
    }

    /// Labelled rows that describe a command's software and environment. Variables are listed by name only.
    pub fn software(&self, record: &JobRecord) -> Vec<(&'static str, String)> {
        let Some(spec) = &self.spec else { return Vec::new() };
        let needs = record.options.needs.named().iter().map(|(name, _)| name.as_str());
        let variables =
            spec.env.keys().map(String::as_str).chain(spec.inherited.as_ref().map(|_| "those of --inherit-env"));
        let software = match (&spec.conda, &spec.python) {
            (Some(conda), _) => format!("environment {}", conda.id),
            (None, Some(version)) => format!("Python {version}"),
            (None, None) => "as installed on the worker".to_owned(),
        };
        let mut rows = vec![
            ("software", software),
            ("setup", spec.setup.as_ref().map(|setup| quoted_line(&setup.command)).unwrap_or_default()),
            ("needs", Vec::from_iter(needs).join(", ")),
            ("variables", Vec::from_iter(variables).join(", ")),
            ("directory", spec.dir.clone().unwrap_or_default()),
        ];
        rows.extend(
            spec.datasets_in_place.iter().map(|(path, version)| ("dataset", format!("{path}, version {version}"))),
        );
        rows
    }
}
