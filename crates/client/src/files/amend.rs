//! Gives jobs that are retried newer inputs. These are uploaded once, and the master joins them with the other inputs
//! of each job.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use mutirao_auth::nonce;
use mutirao_files::link::{Amendment, Peer, Pool, Request};
use mutirao_files::listing;
use mutirao_wire::{JobId, JobOptions, JobRecord, Retry, ServiceName, quote};

use super::inputs::{Exclusions, Inputs, Naming, name_of};
use super::upload::{Hold, Sharing};
use super::{failed, has_only_plain_files, note, open_link};
use crate::connection::Connection;

/// Uploads these files and directories, and names the new inputs of each job in its request. All jobs must be at
/// `master`. Keep the result until the requests are answered. No job is changed.
pub fn amend<'a>(
    master: &mut Connection,
    paths: &[PathBuf],
    exclusions: &Exclusions,
    jobs: impl Iterator<Item = (&'a JobRecord, &'a mut Retry)>,
) -> io::Result<Hold> {
    if has_only_plain_files(master) {
        return Err(io::Error::other(format!("{} runs an older version, which cannot change a job", master.address())));
    }
    let inputs = Inputs::find(paths, Naming::AsTyped, exclusions)?;
    let paths = names_in(&inputs, paths)?;
    let mut uploaded = JobOptions::default();
    let (_, hold) = Sharing::begin(inputs, &nonce(), master, &mut uploaded)?;
    let from = uploaded.files.expect("an upload names its set").to_string();
    let pool = Pool::default();
    let dial = |_| open_link(master);
    let amendment = Some(Amendment { from, paths, for_heir: false });
    let mut added = BTreeSet::new();
    for (job, retry) in jobs {
        let about =
            Request { job_id: Some(job.view.job_id.to_string()), amendment: amendment.clone(), ..Request::default() };
        let answer = Peer::new(&pool, Some(&dial), about, &|| Ok(())).amend().map_err(failed("the inputs", master))?;
        retry.files = Some(ServiceName::new(answer.set).ok_or_else(|| io::Error::other("the master names no set"))?);
        retry.tree = job.options.tree || uploaded.tree;
        added.extend(answer.added);
    }
    if !added.is_empty() {
        let names = Vec::from_iter(added.iter().filter_map(|it| listing::unescape(it)).map(|it| format!("{it:?}")));
        note(&format!("these inputs are new, and replace nothing: {}", quote(&names.join(", "), 300)));
    }
    Ok(hold)
}

/// Whether a job that has ended has a checkpoint. It waits for one that is still being saved.
pub(crate) fn has_checkpoint(master: &Connection, job: &JobId) -> io::Result<bool> {
    let about = Request { job_id: Some(job.to_string()), ..Request::default() };
    match Peer::new(&Pool::default(), Some(&|_| open_link(master)), about, &|| Ok(())).newest_roots() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        answer => Ok(answer.map_err(failed("the checkpoint", master))?.checkpoint.is_some()),
    }
}

/// Makes the sets for jobs that inherit checkpoints, and holds them until it is dropped.
pub struct Estate {
    parent: String,
    _hold: Hold,
}

impl Estate {
    pub(crate) fn open(master: &mut Connection) -> io::Result<Estate> {
        let mut uploaded = JobOptions::default();
        let (_, hold) = Sharing::begin(Inputs::default(), &nonce(), master, &mut uploaded)?;
        Ok(Estate { parent: uploaded.files.expect("an upload names its set").to_string(), _hold: hold })
    }

    /// A set with the inputs and the checkpoint of `job`. `None` if the master is too old for that, or the job is that of
    /// another master or person.
    pub(crate) fn set_for_heir(&self, master: &Connection, job: &JobId) -> io::Result<Option<ServiceName>> {
        let amendment = Some(Amendment { from: self.parent.clone(), paths: Vec::new(), for_heir: true });
        let about = Request { job_id: Some(job.to_string()), amendment, ..Request::default() };
        match Peer::new(&Pool::default(), Some(&|_| open_link(master)), about, &|| Ok(())).amend() {
            Ok(answer) => Ok(answer.checkpoint.and(ServiceName::new(answer.set))),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => Ok(None),
            Err(error) => Err(failed("the checkpoint", master)(error)),
        }
    }
}

/// What the paths are called among the inputs. `.` stands for each of its entries.
fn names_in(inputs: &Inputs, paths: &[PathBuf]) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for path in paths {
        let name = name_of(path, path, Naming::AsTyped)?;
        if name.is_empty() {
            let at_top = inputs.scan.tree.iter().filter(|(name, _)| name.depth() == 1);
            names.extend(at_top.map(|(name, _)| listing::escape(name)));
        } else {
            names.push(listing::escape(&name));
        }
    }
    Ok(names)
}
