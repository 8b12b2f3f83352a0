//! Makes what a setup has read and missed a part of the report of each job that gets its products. What it has written is
//! left out, because that is meant to stay on the worker.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_os::fingerprints::directory_id;
use mutirao_wire::observation::{Observation, PathUse, Surroundings, escape_path, unescape_path};

use crate::setup::SetupLease;

/// What a job inherits from its setup.
pub(super) struct SetupUses {
    /// The setup's directory, which is the worker's own.
    dir: PathBuf,
    report: Observation,
}

/// Reduces the report of a setup to what its jobs depend on. `job_dir` has the inputs of one of them.
pub(super) fn keep_inputs(report: &mut Observation, job_dir: Option<&Path>) {
    // The user has chosen which of a job's inputs the setup gets.
    let is_withheld = |name: &str| job_dir.is_some_and(|dir| dir.join(unescape_path(name)).symlink_metadata().is_ok());
    report.inside.retain(|name, used| used.is_missed() && !used.is_output() && !is_withheld(name));
    report.outside.retain(|_, used| !used.is_output() || used.read && used.before.is_missing());
    for used in report.outside.values_mut().filter(|used| used.is_output()) {
        *used = PathUse { read: true, ..PathUse::default() };
    }
}

/// Stores the report of a successful setup. The uses of earlier ones in that directory remain, as their products do.
pub(super) fn store(mut report: Observation, lease: &SetupLease) -> io::Result<()> {
    if let Some(mut earlier) = SetupUses::of(lease)? {
        earlier.report.outside.retain(|path, _| !report.outside.contains_key(path));
        earlier.add_to(&mut report);
    }
    fs::write(lease.report_file(), serde_json::to_vec(&report)?)
}

impl SetupUses {
    /// `None` if the setup was not observed.
    pub(super) fn of(lease: &SetupLease) -> io::Result<Option<SetupUses>> {
        let report = match fs::read(lease.report_file()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => serde_json::from_slice(&text?)?,
        };
        Ok(Some(SetupUses { dir: crate::real_dir(&lease.dir())?, report }))
    }

    pub(super) fn add_to(&self, job: &mut Observation) {
        let Observation { inside, outside, is_incomplete, surroundings } = &self.report;
        job.is_incomplete |= is_incomplete;
        job.outside.retain(|path, _| !unescape_path(path).starts_with(&self.dir));
        for (name, used) in inside {
            job.inside.entry(name.clone()).or_insert_with(|| used.clone());
        }
        // What the setup has missed in its home, or by `../..`, the job would have missed at the same distance.
        let tops = |Surroundings { root, home, .. }: &Surroundings| {
            let above = root.as_deref().map(unescape_path).and_then(|root| Some(root.ancestors().nth(2)?.to_owned()));
            [above, home.as_deref().map(unescape_path)]
        };
        let moves = tops(surroundings).into_iter().zip(tops(&job.surroundings)).filter_map(|(from, to)| from.zip(to));
        let moves = Vec::from_iter(moves);
        let directories = &mut job.surroundings.directories;
        for (dir, id) in &surroundings.directories {
            directories.entry(dir.clone()).or_insert(*id);
        }
        let has_id =
            |ids: &BTreeMap<String, _>, path: &Path| path.ancestors().any(|dir| ids.contains_key(&escape_path(dir)));
        for (name, used) in outside {
            let seen = unescape_path(name);
            let moved = moves.iter().find_map(|(from, to)| Some(to.join(seen.strip_prefix(from).ok()?)));
            let path = if used.is_missed() { moved.unwrap_or_else(|| seen.clone()) } else { seen.clone() };
            let name = escape_path(&path);
            // The job may have been on the user's disk at a path for which the setup had only a private directory.
            if (path != seen || !has_id(&surroundings.directories, &seen)) && has_id(directories, &path) {
                directories.extend(directory_id(&self.dir).map(|id| (name.clone(), id)));
            }
            let known = job.outside.entry(name).or_insert_with(|| used.clone());
            if used.is_missed() && !known.is_output() {
                known.clone_from(used);
            }
        }
    }
}
