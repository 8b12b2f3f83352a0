//! Keeps jobs in the lab whose user has asked for neighbours, if their inputs have a private file that the user has not
//! named. [`InputPrivacy`] says which files are private.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use mutirao_files::scan::{InputPrivacy, PrivateFile};
use mutirao_wire::conda::BUNDLE;
use mutirao_wire::text::printable;

use super::format_paths;
use super::inputs::InputFiles;
use crate::connection::Connection;
use crate::gather::gather;
use crate::question::list_workers;
use crate::user_files::canonical;

impl InputFiles {
    /// The private files in the directories that the user has named. Call it once all inputs are added, because they are
    /// searched only once. A software bundle is left out, because it has no such files.
    pub(super) fn private_files(&self) -> &[PrivateFile] {
        self.private.get_or_init(|| {
            let mut judges = HashMap::new();
            let mut found = Vec::new();
            for (name, _) in self.scan.tree.files() {
                let Some((input, within)) = self.source_of(name) else { continue };
                if !self.named.contains_key(name) && name.first().top_level_name() != Some(BUNDLE) {
                    let judge = judges.entry(input).or_insert_with(|| self.privacy_of(input));
                    found.extend(judge.judge(&within));
                }
            }
            found.dedup();
            if !found.is_empty() {
                // The user may have named a file by another path than the one that it has in its directory.
                let named: HashSet<_> = self.named.values().map(|path| canonical(path)).collect();
                found.retain(|file| !named.contains(&canonical(&file.path)));
            }
            found
        })
    }

    fn privacy_of(&self, input: &Path) -> InputPrivacy {
        let mut privacy = InputPrivacy::new(&self.base, input);
        for relocation in &self.scan.relocations {
            if let Some((_, within)) = self.source_of(&relocation.name).filter(|(source, _)| *source == input) {
                privacy.relocate(within, relocation);
            }
        }
        privacy
    }
}

/// The jobs of a run cannot go to a neighbour, and the lab has no worker.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoWorkerInLab(String);

/// Decides for the jobs of one run that may go to neighbours, and tells the user once.
#[derive(Default)]
pub(crate) struct PrivacyGuard {
    has_told: bool,
}

impl PrivacyGuard {
    /// Whether a job with these `inputs` must stay in the lab. It fails instead if that is the first such job, and the
    /// lab has no worker.
    pub(crate) fn keeps_in_lab<'a>(
        &mut self,
        inputs: impl IntoIterator<Item = &'a InputFiles>,
        master: &Connection,
        tell: impl FnOnce(&str),
    ) -> Result<bool, NoWorkerInLab> {
        let mut files = inputs.into_iter().flat_map(InputFiles::private_files).peekable();
        let Some(PrivateFile { path, reason, ignore_file, pattern }) = files.next() else { return Ok(false) };
        if self.has_told {
            return Ok(true);
        }
        let cause = format!("{} {}, so the jobs that get it stay in this lab", format_paths([path]), reason.text());
        let pattern = printable(pattern);
        let ignore_file = format_paths([ignore_file]);
        let mut remedy =
            format!("Add the line {pattern} to {ignore_file} to leave it out, or !{pattern} to let neighbours get it");
        if files.peek().is_some() {
            remedy += &format!(". Also private: {}", format_paths(files.map(|file| &file.path)));
        }
        if has_no_worker(master) {
            return Err(NoWorkerInLab(format!("{cause}, which has no worker. {remedy}")));
        }
        self.has_told = true;
        tell(&format!("{cause}. {remedy}"));
        Ok(true)
    }
}

/// Whether all masters of the lab say that they have no worker of their own.
fn has_no_worker(master: &Connection) -> bool {
    let has_none = |master: &mut Connection| Ok(list_workers(master)?.1.iter().all(|worker| worker.owner.is_some()));
    master.refresh_masters();
    gather(master, has_none).is_ok_and(|all| all.unreachable.is_empty() && all.found.iter().all(|it| it.answer))
}
