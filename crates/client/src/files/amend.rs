//! Gives jobs that are retried newer inputs. These are uploaded once, and the master joins them with the other inputs
//! of each job.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use mutirao_auth::nonce;
use mutirao_files::link::{Amendment, Peer, Pool, Request};
use mutirao_files::listing;
use mutirao_wire::{JobOptions, JobRecord, Retry, ServiceName, quote};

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
    let amendment = Some(Amendment { from, paths });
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
