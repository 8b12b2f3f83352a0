//! Judges what a call of a relayed program has used, by the rules for commands. One process serves many calls, so the
//! program says which uses belong to which.

use std::path::Path;

use mutirao_wire::observation::{Observation, escape_path, unescape_path};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::outside::{Need, NeedKind, UserDisk};
use crate::user_files::canonical;

/// The request `JUDGE`. Its paths are escaped, as in a report.
#[derive(Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) struct JudgeRequest {
    /// The directory for which that of the call stands.
    root: String,
    is_project: bool,
    /// The program's directory.
    base: String,
    /// The paths that matter only after a failure.
    optional: Vec<String>,
    has_failed: bool,
    reports: Vec<Observation>,
}

impl JudgeRequest {
    /// The answer describes the first need, or else the first path that may explain the call's failure. It is empty if
    /// there is neither.
    pub(super) fn serve(&self) -> Value {
        let disk = UserDisk::new(&unescape_path(&self.root), self.is_project);
        let base = canonical(&unescape_path(&self.base));
        let optional = self.optional.iter().map(|path| canonical(&unescape_path(path)));
        let lenient = UserDisk { discards: optional.collect(), ..disk.clone() };
        let found = match self.first_need(&lenient, false) {
            Some(found) => Some((found, true)),
            None if self.has_failed => self.first_need(&disk, true).map(|found| (found, false)),
            None => None,
        };
        let Some(((report, need), is_certain)) = found else { return json!({}) };
        let remedy = need.remedy().map(|(remedy, _)| remedy);
        json!({
            "REPORT": report,
            "PATH": escape_path(&need.path),
            "IS_OUTPUT": need.kind == NeedKind::Output,
            "IS_CERTAIN": is_certain,
            "OPTION": remedy.as_ref().map(|remedy| remedy.option),
            "TYPED": remedy.map(|remedy| escape_path(&remedy.typed(&base))),
        })
    }

    /// A need, and the index of its report.
    fn first_need(&self, disk: &UserDisk, has_failed: bool) -> Option<(usize, Need)> {
        self.reports.iter().enumerate().find_map(|(index, report)| {
            let mut report = report.clone();
            if self.has_failed {
                // What a failed call has left is no result, and its own error says more.
                report.outside.retain(|_, used| !used.is_output() || used.read);
            }
            let mut needs = disk.judge(&report, has_failed).into_iter();
            Some((index, needs.find(|need| need.kind != NeedKind::Output || !is_state(&need.path, &disk.root))?))
        })
    }
}

/// Whether a path is a hidden one outside `root`. Libraries keep their state there, and a call has no `--discard`.
fn is_state(path: &Path, root: &Path) -> bool {
    let own_parts = path.ancestors().take_while(|dir| !root.starts_with(dir));
    !path.starts_with(root) && own_parts.filter_map(Path::file_name).any(|it| it.as_encoded_bytes().starts_with(b"."))
}
