//! The JSON header lines of the requests and answers on a transfer link. Unknown fields are ignored.
//!
//! In the comments on fields, "with `X`" means in a request that has the action or field `X`, and "after `X`" means in
//! the answer to such a request.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use mutirao_wire::cause::Cause;
use mutirao_wire::terminal::InheritedVariables;
use mutirao_wire::text::printable;
use serde::{Deserialize, Serialize};

use crate::Object;
use crate::live::PeekQuery;
use crate::store::Folder;

/// An object, and the offset from which it is wanted.
pub type ObjectPart = (Object, u64);

/// The total size of these object parts in bytes.
pub fn parts_size(parts: &[ObjectPart]) -> u64 {
    parts.iter().map(|(object, from)| object.size.saturating_sub(*from)).fold(0, u64::saturating_add)
}

/// The operation that a request asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum LinkAction {
    /// Gets the root listings of an attempt's inputs, or of a job's outputs.
    #[default]
    Roots,
    /// Gets objects below the roots.
    Get,
    /// Stores the objects that follow, and records folders once they are complete.
    Put,
    /// Asks for permission to start an attempt. A worker that has reported waiting for inputs sends this once they have
    /// arrived.
    Start,
    /// Creates a new input set from a job's inputs, with some files replaced or added.
    Amend,
    /// Stores the environment variables that jobs inherit from the client. With an attempt's transfer token, fetches
    /// that attempt's variables instead.
    Variables,
    /// Lists or reads the files of a running job. If a worker sends it with a transfer token, the roles on the link are
    /// reversed: from then on the master sends `LOOK` requests, and the worker answers them.
    Look,
    /// Asks whether to fetch some objects from another worker.
    Source,
    /// Reports that a client has saved all files of some jobs.
    Saved,
}

/// The maximum number of receipts in one request.
pub const MAX_RECEIPTS: usize = 1000;

/// A client's report that it has saved all files of a job.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct Receipt {
    pub job_id: String,
    /// Whether the client knew the job's result. Otherwise the files may be a checkpoint, which a result has superseded.
    pub has_result: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The first line of a request.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct LinkRequest {
    pub action: LinkAction,
    /// The transfer token from an attempt's assignment. The request then concerns that attempt's inputs or outputs.
    #[serde(rename = "PASS", skip_serializing_if = "is_default")]
    pub token: Option<String>,
    /// With a transfer token: the request concerns the inputs of the job that the worker will probably get next.
    #[serde(skip_serializing_if = "is_default")]
    pub next: bool,
    /// Without a transfer token: the job whose outputs are wanted.
    #[serde(skip_serializing_if = "is_default")]
    pub job_id: Option<String>,
    /// With `JOB_ID`: asks whether the job had an input with this file name.
    #[serde(skip_serializing_if = "is_default")]
    pub input: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub objects: Vec<ObjectPart>,
    /// The first object arrived corrupt last time, so the sender should verify its own copy.
    #[serde(skip_serializing_if = "is_default")]
    pub verify: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub folders: Vec<Folder>,
    /// An input set to retain for 24 hours, even if no job refers to it.
    #[serde(skip_serializing_if = "is_default")]
    pub hold: Option<String>,
    /// A signed authorisation. It is sent by a master that replicates folders to another master, or by a worker that
    /// got it in a [`ForwarderReferral`].
    #[serde(skip_serializing_if = "is_default")]
    pub ticket: Option<String>,
    /// With `PUT` and a transfer token: marks a checkpoint request, and says whether the attempt may save further
    /// checkpoints.
    #[serde(skip_serializing_if = "is_default")]
    pub saving: Option<bool>,
    /// With `SAVING`: the number of the checkpoint that the folder contains.
    #[serde(skip_serializing_if = "is_default")]
    pub checkpoint: Option<u32>,
    /// With `CHECKPOINT`: only files outside the paths that the job names have changed, so the job has not progressed.
    #[serde(skip_serializing_if = "is_default")]
    pub same_state: bool,
    /// With `SAVING`: why a checkpoint was not saved.
    #[serde(skip_serializing_if = "is_default")]
    pub unsaved: Option<String>,
    /// With `AMEND`: the inputs to replace.
    #[serde(skip_serializing_if = "is_default")]
    pub amendment: Option<InputAmendment>,
    /// With `VARIABLES` and no transfer token: the name of a new set, and the variables to store in it.
    #[serde(skip_serializing_if = "is_default")]
    pub variables: Option<(String, InheritedVariables)>,
    /// With `SAVED`: the jobs whose files are saved.
    #[serde(skip_serializing_if = "is_default")]
    pub receipts: Vec<Receipt>,
    /// With `LOOK`: what to read from the running job's directory.
    #[serde(rename = "LOOK", skip_serializing_if = "is_default")]
    pub peek: PeekQuery,
    /// With `JOB_ID`: asks for the job's inputs instead of its outputs.
    #[serde(skip_serializing_if = "is_default")]
    pub inputs: bool,
    /// In a `PUT` request: present if the attempt was stopped, and true while it still has files to upload. In a
    /// `ROOTS` request: true to wait for a stopped attempt's files.
    #[serde(skip_serializing_if = "is_default")]
    pub stopped: Option<bool>,
    /// With `GET` and `PUT`: the total size of the objects, so that a lender recognises a large transfer in advance.
    #[serde(skip_serializing_if = "is_default")]
    pub bytes: u64,
    /// With `SOURCE`: how other workers can get the objects from the requesting worker.
    #[serde(rename = "HOLDER", skip_serializing_if = "Option::is_none")]
    pub forwarder: Option<ForwarderInfo>,
    /// With `SOURCE` and `GET`: the fetch id from an earlier [`FetchRoute`].
    #[serde(skip_serializing_if = "is_default")]
    pub fetch: Option<u64>,
    /// With `SOURCE` and `FETCH`: the state of the fetch. `BYTES` then counts the bytes received.
    #[serde(skip_serializing_if = "is_default")]
    pub state: ForwardedFetchState,
    /// When resuming a `GET` from another worker: the objects already received. The ticket's digest covers these
    /// followed by `OBJECTS`, so both are needed to verify it.
    #[serde(skip_serializing_if = "is_default")]
    pub received: Vec<Object>,
    /// Whether the sender can decode compressed objects. The link sets this field itself.
    #[serde(skip_serializing)]
    pub zstd: bool,
}

/// The contact details that a worker which forwards objects sends to its master.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct ForwarderInfo {
    pub address: SocketAddr,
    /// The fingerprint of the worker's certificate, which receivers pin.
    pub fingerprint: String,
    /// The secret with which the master signs tickets that let other workers fetch these objects from this worker's
    /// cache. It is shared only with the master.
    pub key: String,
    /// The worker's current time in seconds. Ticket expiry times refer to this clock.
    pub clock: u64,
}

/// The state of a fetch, as its worker reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum ForwardedFetchState {
    #[default]
    Receiving,
    /// The fetch needs another source.
    SourceFailed,
    Complete,
    /// The fetch ended because an object did not match its hash.
    Damaged,
    /// The fetch ended for another reason.
    Stopped,
}

/// The answer to a `SOURCE` request: where a worker should fetch objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct FetchRoute {
    /// The id that the master has assigned to the fetch.
    pub fetch: u64,
    /// The indices, in ascending order, of the requested objects that are deferred to another fetch.
    pub skipped: Vec<usize>,
    /// The worker to fetch from. `None` means the master.
    pub source: Option<ForwarderReferral>,
}

/// How to reach a worker that has some objects or is receiving them.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct ForwarderReferral {
    pub address: SocketAddr,
    /// The fingerprint of that worker's certificate. The receiver rejects any other certificate.
    pub fingerprint: String,
    pub ticket: String,
}

/// A request to replace some inputs of a job.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct InputAmendment {
    /// The input set that contains the new files.
    pub from: String,
    /// The paths to take from the set `from`, escaped as in a listing.
    pub paths: Vec<String>,
    /// Whether the new set is for a job that replaces the original job and inherits its checkpoint.
    #[serde(rename = "FOR_HEIR", default, skip_serializing_if = "std::ops::Not::not")]
    pub for_replacement: bool,
}

/// The first line of an answer.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE", default)]
pub struct LinkAnswer {
    /// An error code from [`ERRORS`].
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<String>,
    /// The code of a [`Cause`], if the error has one.
    #[serde(skip_serializing_if = "is_default")]
    pub cause: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub detail: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub roots: Vec<Object>,
    /// The root listing of the files that the job gets from its dependencies.
    #[serde(skip_serializing_if = "is_default")]
    pub after: Option<Object>,
    /// The root listing of the job's latest checkpoint.
    #[serde(skip_serializing_if = "is_default")]
    pub checkpoint: Option<Object>,
    /// Whether another lab has made that checkpoint and the attempt runs in this one, so that it must take no programs.
    #[serde(skip_serializing_if = "is_default")]
    pub only_data: bool,
    /// Whether to retry the request, because a newer checkpoint may still be uploading.
    #[serde(skip_serializing_if = "is_default")]
    pub wait: bool,
    /// After `INPUT`: whether the job had an input with that file name.
    #[serde(skip_serializing_if = "is_default")]
    pub is_input: bool,
    /// After `AMEND`: the name of the new set.
    #[serde(skip_serializing_if = "is_default")]
    pub set: String,
    /// After `AMEND`: the paths in the new set that did not replace an existing input.
    #[serde(skip_serializing_if = "is_default")]
    pub added: Vec<String>,
    /// In the answer to `PUT`: the objects to send next. Empty once the upload is complete and the folders are
    /// recorded.
    #[serde(skip_serializing_if = "is_default")]
    pub missing: Vec<ObjectPart>,
    /// After `VARIABLES` with a transfer token: the attempt's inherited environment variables.
    #[serde(skip_serializing_if = "is_default")]
    pub variables: InheritedVariables,
    /// After `LOOK`: the escaped paths, each with its size in bytes if it is a regular file.
    #[serde(skip_serializing_if = "is_default")]
    pub files: Vec<(String, Option<u64>)>,
    /// After `LOOK`: the permissions of the files and directories that not everybody may read, by escaped path.
    #[serde(skip_serializing_if = "is_default")]
    pub modes: Vec<(String, u32)>,
    /// After `LOOK` with a path: a range of the file. It is sent as an object after the header line.
    #[serde(skip)]
    pub data: Vec<u8>,
    /// With `data`: the size of the whole file in bytes.
    #[serde(skip_serializing_if = "is_default")]
    pub size: u64,
    /// After `INPUTS`: whether these are exactly the inputs that the job ran with.
    #[serde(skip_serializing_if = "is_default")]
    pub is_exact: Option<bool>,
    /// After `ROOTS` with `NEXT`: the paths of the next job's datasets, escaped as in a listing.
    #[serde(skip_serializing_if = "is_default")]
    pub datasets: Option<Vec<String>>,
    /// After `SOURCE`: where to fetch the objects.
    #[serde(skip_serializing_if = "is_default")]
    pub route: Option<FetchRoute>,
    /// Whether the sender can decode compressed objects.
    #[serde(skip_serializing)]
    pub zstd: bool,
}

/// Maps wire error codes to error kinds. Any other kind is sent as `FAILED`.
const ERRORS: [(&str, ErrorKind); 8] = [
    ("BUSY", ErrorKind::ResourceBusy),
    ("FULL", ErrorKind::StorageFull),
    ("TOO_LARGE", ErrorKind::FileTooLarge),
    ("REFUSED", ErrorKind::InvalidInput),
    ("FORBIDDEN", ErrorKind::PermissionDenied),
    ("NOT_FOUND", ErrorKind::NotFound),
    ("DAMAGED", ErrorKind::InvalidData),
    ("FAILED", ErrorKind::Other),
];

/// The error for uploading inputs to a set that already contains plain files.
#[derive(Debug, thiserror::Error)]
#[error("the set has plain files already")]
pub struct HasPlainInputs;

impl HasPlainInputs {
    /// Wraps this error in an `io::Error`.
    pub fn error() -> io::Error {
        io::Error::new(ErrorKind::InvalidInput, HasPlainInputs)
    }

    /// Whether an `io::Error` wraps this error.
    pub fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|inner| inner.is::<HasPlainInputs>())
    }
}

impl LinkAnswer {
    /// Creates an answer that reports `error`.
    pub fn from_error(error: &io::Error) -> LinkAnswer {
        let code = ERRORS.iter().find(|(_, kind)| *kind == error.kind()).map_or("FAILED", |(code, _)| code);
        let cause = HasPlainInputs::is(error).then(|| Cause::HasPlainInputs.as_str().to_owned());
        LinkAnswer { error: Some(code.to_owned()), cause, detail: Some(error.to_string()), ..LinkAnswer::default() }
    }

    pub(super) fn into_result(self) -> io::Result<LinkAnswer> {
        let Some(error) = &self.error else { return Ok(self) };
        let kind = ERRORS.iter().find(|(code, _)| code == error).map_or(ErrorKind::Other, |(_, kind)| *kind);
        let detail = mutirao_wire::quote(self.detail.as_deref().unwrap_or(error), 1000);
        if self.cause.as_deref() == Some(Cause::HasPlainInputs.as_str()) {
            return Err(HasPlainInputs::error());
        }
        Err(io::Error::new(kind, printable(&detail).to_string()))
    }
}
