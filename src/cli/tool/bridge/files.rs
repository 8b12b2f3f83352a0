//! Serves the requests `UPLOAD` and `DOWNLOAD` of a program, one after the other.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use crossbeam_channel::Receiver;
use mutirao_client::connection::Connection;
use mutirao_client::files::inputs::{Exclusions, Inputs, Naming};
use mutirao_client::files::outputs::{JobOutputs, Pool};
use mutirao_client::files::upload::{Hold, Sharing};
use mutirao_wire::{JobId, JobOptions};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Output, PAUSE};

/// How often a transfer is begun. Between two attempts the master must be back.
const ATTEMPTS: usize = 3;

#[derive(Deserialize)]
#[serde(tag = "TASK", rename_all = "UPPERCASE", rename_all_fields = "SCREAMING_SNAKE_CASE")]
enum Request {
    /// Makes a set of these files and directories. With `with`, that set also has the files of this earlier one.
    Upload { paths: Vec<PathBuf>, with: Option<String> },
    /// Saves an output that a worker has added, such as `output` or `stdout`.
    Download { job_id: String, name: String, path: PathBuf },
}

pub(super) struct Transfers {
    master: Connection,
    output: Output,
    /// Keeps the sets of this bridge apart from those of others, which may end their holds earlier.
    run: String,
    sets: HashMap<String, (Sharing, Hold)>,
    links: Arc<Pool>,
}

impl Transfers {
    pub(super) fn new(mut master: Connection, output: Output) -> Transfers {
        master.move_to(&master.address().clone());
        Transfers { master, output, run: mutirao_auth::nonce(), sets: HashMap::new(), links: Arc::default() }
    }

    /// Returns when the requests end. The master then keeps the sets only for the jobs that use them.
    pub(super) fn serve(mut self, requests: &Receiver<Vec<u8>>) {
        for line in requests {
            let fields: Value = serde_json::from_slice(&line).unwrap_or_default();
            let outcome = Request::deserialize(&fields).map_err(io::Error::other).and_then(|it| self.persist(&it));
            let mut answer = outcome.unwrap_or_else(|error| json!({"ERROR": "FAILED", "DETAIL": error.to_string()}));
            answer["ID"] = fields["ID"].clone();
            self.output.value(&answer);
        }
    }

    fn persist(&mut self, request: &Request) -> io::Result<Value> {
        for _ in 1..ATTEMPTS {
            match self.transfer(request) {
                Err(error) if mutirao_files::is_passing(&error) => self.await_master(),
                outcome => return outcome,
            }
        }
        self.transfer(request)
    }

    fn await_master(&mut self) {
        thread::sleep(PAUSE);
        while self.master.connect().is_err_and(|error| error.is_unreachable()) {
            thread::sleep(PAUSE);
        }
    }

    fn transfer(&mut self, request: &Request) -> io::Result<Value> {
        match request {
            Request::Upload { paths, with } => self.upload(paths, with.as_deref()).map(|set| json!({"SET": set})),
            Request::Download { job_id, name, path } => {
                let job = JobId::new(job_id).ok_or_else(|| io::Error::other("`JOB_ID` is no id of a job"))?;
                let outputs = JobOutputs::new(&self.master, &job, None, Arc::clone(&self.links));
                let missing = || io::Error::new(ErrorKind::NotFound, format!("job {job} has no output `{name}`"));
                outputs.copy(&outputs.ours(name)?.ok_or_else(missing)?, &mut File::create(path)?).map(|()| json!({}))
            }
        }
    }

    fn upload(&mut self, paths: &[PathBuf], with: Option<&str>) -> io::Result<String> {
        let inputs = Inputs::find(paths, Naming::LastPart, &Exclusions::default())?;
        let mut options = JobOptions::default();
        let name = |options: JobOptions| options.files.map(|set| set.to_string()).unwrap_or_default();
        match with.map(|set| self.sets.get_mut(set)) {
            Some(None) => Err(io::Error::other("`WITH` is no set that this bridge has made")),
            Some(Some((sharing, _))) => {
                sharing.add(inputs, &mut options).and_then(|()| sharing.flush()).map(|()| name(options))
            }
            None => {
                // A second hold on the same set would end the first one when it is dropped.
                let run = format!("{} {}", self.run, self.sets.len());
                let shared = Sharing::begin(inputs, &run, &mut self.master, &mut options)?;
                let set = name(options);
                self.sets.insert(set.clone(), shared);
                Ok(set)
            }
        }
    }
}
