//! Replaces some inputs of jobs that are being retried. The new files are uploaded once, and the master merges them
//! with each job's other inputs.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use mutirao_auth::nonce;
use mutirao_files::link::{InputAmendment, LinkPool, LinkRequest, TransferPeer};
use mutirao_files::{Object, listing};
use mutirao_wire::{JobId, JobOptions, JobRecord, JobStatus, RetryRequest, ServiceName, quote};

use super::hold::FileSetHold;
use super::inputs::{Exclusions, InputFiles, InputNaming, name_of};
use super::private::PrivacyGuard;
use super::upload::SharedInputs;
use super::{note, open_link, transfer_error};
use crate::connection::Connection;

/// Uploads replacement input files and directories, and puts each job's new file set into its retry request. The jobs
/// themselves are not modified yet. All of them must be on `master`. The result keeps the upload on the master, so do
/// not drop it until the requests are answered.
pub fn amend<'a>(
    master: &mut Connection,
    paths: &[PathBuf],
    exclusions: &Exclusions,
    jobs: impl Iterator<Item = (&'a JobRecord, &'a mut RetryRequest)>,
) -> io::Result<FileSetHold> {
    let inputs = InputFiles::find(paths, InputNaming::AsTyped, exclusions)?;
    let paths = names_in(&inputs, paths)?;
    let jobs = Vec::from_iter(jobs);
    let may_leave = jobs.iter().any(|(job, _)| !job.options.lab_only && !job.options.local);
    let lab_only =
        may_leave && PrivacyGuard::default().keeps_in_lab([&inputs], master, note).map_err(io::Error::other)?;
    let mut uploaded = JobOptions::default();
    let (sent, hold) = SharedInputs::begin(inputs, &nonce(), master, &mut uploaded)?;
    let from = uploaded.files.expect("an upload names its set").to_string();
    let pool = LinkPool::default();
    let connect = |_| open_link(master);
    let amendment = Some(InputAmendment { from, paths: paths.clone(), for_replacement: false });
    let mut retried = Vec::new();
    let mut added = BTreeSet::new();
    for (job, retry) in jobs {
        let request = LinkRequest {
            job_id: Some(job.view.job_id.to_string()),
            amendment: amendment.clone(),
            ..LinkRequest::default()
        };
        let answer = TransferPeer::new(&pool, Some(&connect), request, &|| Ok(()))
            .amend()
            .map_err(transfer_error("the inputs", master))?;
        retry.files = Some(ServiceName::new(answer.set).ok_or_else(|| {
            io::Error::other("cannot change the job's inputs, because the master sent an invalid response")
        })?);
        retry.lab_only = lab_only;
        added.extend(answer.added);
        if matches!(job.view.status, JobStatus::Nok | JobStatus::Buried) || retry.options.cancelled {
            retried.push(job);
        }
    }
    super::pending::record_retry(Path::new("."), &retried, &paths, &sent.shared);
    if !added.is_empty() {
        let names = Vec::from_iter(added.iter().filter_map(|it| listing::unescape(it)).map(|it| format!("{it:?}")));
        note(&format!(
            "these inputs were added, because the job had none with these names: {}",
            quote(&names.join(", "), 300)
        ));
    }
    Ok(hold)
}

/// Whether a finished job has a checkpoint. Waits if one is still being saved.
pub(crate) fn has_checkpoint(master: &Connection, job: &JobId) -> io::Result<bool> {
    let request = LinkRequest { job_id: Some(job.to_string()), ..LinkRequest::default() };
    match TransferPeer::new(&LinkPool::default(), Some(&|_| open_link(master)), request, &|| Ok(())).newest_roots() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        answer => Ok(answer.map_err(transfer_error("the checkpoint", master))?.checkpoint.is_some()),
    }
}

/// Creates file sets for replacement jobs that inherit the checkpoints of the jobs they replace. The master keeps the
/// sets until this value is dropped.
pub struct CheckpointInheritance {
    parent: String,
    /// The entries of `parent` that replace the inputs of the same names.
    paths: Vec<String>,
    _hold: FileSetHold,
}

impl CheckpointInheritance {
    pub(crate) fn open(master: &mut Connection) -> io::Result<CheckpointInheritance> {
        let mut uploaded = JobOptions::default();
        let (_, hold) = SharedInputs::begin(InputFiles::default(), &nonce(), master, &mut uploaded)?;
        let parent = uploaded.files.expect("an upload names its set").to_string();
        Ok(CheckpointInheritance { parent, paths: Vec::new(), _hold: hold })
    }

    /// Like [`CheckpointInheritance::open`], for replacements that have these inputs in place of the earlier ones.
    pub(crate) fn with_inputs(inputs: &mut SharedInputs, own: Option<&OwnInputs>) -> io::Result<CheckpointInheritance> {
        let (parent, hold) = inputs.copy_with(own.map(|own| own.root))?;
        let mut paths = top_names(&inputs.shared);
        paths.extend(own.into_iter().flat_map(|own| own.names.iter().cloned()));
        Ok(CheckpointInheritance { parent, paths, _hold: hold })
    }

    /// Creates a set with the inputs and the checkpoint of `job`. `None` if the job belongs to another master or
    /// user.
    pub(crate) fn set_for_replacement(&self, master: &Connection, job: &JobId) -> io::Result<Option<ServiceName>> {
        let paths = self.paths.clone();
        let amendment = Some(InputAmendment { from: self.parent.clone(), paths, for_replacement: true });
        let request = LinkRequest { job_id: Some(job.to_string()), amendment, ..LinkRequest::default() };
        match TransferPeer::new(&LinkPool::default(), Some(&|_| open_link(master)), request, &|| Ok(())).amend() {
            Ok(answer) => Ok(answer.checkpoint.and(ServiceName::new(answer.set))),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => Ok(None),
            Err(error) => Err(transfer_error("the checkpoint", master)(error)),
        }
    }
}

/// Identifies the inputs that a job has besides the [`SharedInputs`], once they are uploaded.
pub(crate) struct OwnInputs {
    root: Object,
    names: Vec<String>,
    pub(crate) tree: mutirao_files::Tree,
}

impl OwnInputs {
    pub(crate) fn of(inputs: &mut InputFiles) -> OwnInputs {
        OwnInputs { root: inputs.root(), names: top_names(inputs), tree: inputs.tree().clone() }
    }
}

fn top_names(inputs: &InputFiles) -> Vec<String> {
    inputs.scan.tree.iter().filter(|(name, _)| name.depth() == 1).map(|(name, _)| listing::escape(name)).collect()
}

/// The names that these paths have among the inputs. `.` expands to its entries.
fn names_in(inputs: &InputFiles, paths: &[PathBuf]) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for path in paths {
        let name = name_of(path, path, InputNaming::AsTyped)?;
        if name.is_empty() {
            names.extend(top_names(inputs));
        } else {
            names.push(listing::escape(&name));
        }
    }
    Ok(names)
}
