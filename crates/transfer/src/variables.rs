//! Stores the terminal's environment variables on the master, and serves them to workers.
//!
//! The variables are one plain file in their own set, so they are encrypted like other files, never enter the file
//! cache, and are deleted with their last job. Only the running attempt of such a job can fetch them, and at a neighbour
//! only those that the client has listed. They are kept out of the job log and the object store, because those keep
//! deleted data for some time.

use std::io::{self, BufReader, ErrorKind};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use mutirao_auth::Rights;
use mutirao_files::link::{LinkAnswer, LinkRequest};
use mutirao_files::refused;
use mutirao_wire::Attempt;
use mutirao_wire::terminal::{InheritedVariables, MAX_VARIABLES_BYTES, VARIABLES_FILE};

use crate::grants::{TransferGrant, busy, forbidden, not_found};
use crate::{SharedFiles, Transfers};

/// How long and how many sets of variables a worker remembers, so that short jobs need no request of their own.
const REMEMBERED_FOR: Duration = Duration::from_secs(60);
const MAX_REMEMBERED: usize = 32;

/// On a worker: the variables that it has fetched recently, oldest first. They are only in memory.
#[derive(Default)]
pub(crate) struct FetchedVariables(Mutex<Vec<(String, Instant, InheritedVariables)>>);

impl FetchedVariables {
    pub(crate) fn get_or_fetch(
        &self,
        key: &str,
        fetch: impl FnOnce() -> io::Result<InheritedVariables>,
    ) -> io::Result<InheritedVariables> {
        let all = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all().retain(|(_, fetched_at, _)| fetched_at.elapsed() < REMEMBERED_FOR);
        let known = all().iter().find(|(known, ..)| known == key).map(|(.., variables)| variables.clone());
        if let Some(variables) = known {
            return Ok(variables);
        }
        let variables = fetch()?;
        let mut all = all();
        if all.len() >= MAX_REMEMBERED {
            all.remove(0);
        }
        all.push((key.to_owned(), Instant::now(), variables.clone()));
        Ok(variables)
    }
}

impl Transfers<'_> {
    pub(crate) fn grant_store_variables(&self, rights: &Rights, request: &LinkRequest) -> io::Result<TransferGrant> {
        let (set, _) = request
            .variables
            .as_ref()
            .ok_or_else(|| refused("expected PASS or VARIABLES in a request for a job's variables"))?;
        self.stored_set(rights, request, set, false).map(TransferGrant::StoreVariables)
    }

    /// `lender` is the master on whose slot the attempt runs. A speculative attempt is known to be running.
    pub(crate) fn grant_fetch_variables(
        &self,
        attempt: &Attempt,
        lender: Option<&str>,
        is_speculative: bool,
    ) -> io::Result<TransferGrant> {
        let view = self.host.view();
        let is_for_neighbour = match lender.map(|lender| self.is_neighbour(lender)) {
            Some(None) => return Err(busy("the master that runs this job is not connected")),
            Some(Some(is_neighbour)) => is_neighbour,
            None => false,
        };
        match view.job_options(&attempt.job_id).and_then(|options| options.variables.as_ref()) {
            // Answer "busy", so that the worker retries: after a restart of this master, the worker may not have
            // reported the attempt yet. If the attempt was revoked, the worker is told to stop anyway.
            _ if !is_speculative && !view.is_running(attempt) => {
                Err(busy("the master does not list this attempt of the job as running"))
            }
            Some(set) => Ok(TransferGrant::FetchVariables { set: set.to_string(), is_for_neighbour }),
            None => Err(not_found("the master has no stored variables for this job; submit it again")),
        }
    }
}

impl SharedFiles {
    /// Stores the variables unless the set already has some, so a request can be retried but cannot alter an existing
    /// job.
    pub(crate) fn store_variables(&self, set: &str, request: &LinkRequest) -> io::Result<LinkAnswer> {
        let text = serde_json::to_vec(&request.variables.as_ref().map(|(_, variables)| variables))?;
        if text.len() > MAX_VARIABLES_BYTES {
            return Err(io::Error::new(
                ErrorKind::FileTooLarge,
                "the environment variables take more than 3 MiB in Base64; unset the largest ones",
            ));
        }
        if self.sets.read(set, VARIABLES_FILE, VARIABLES_FILE).is_err() {
            let mut file = self.sets.write(set, VARIABLES_FILE, VARIABLES_FILE, 0, Some(text.len() as u64))?;
            file.append(&text)?;
            file.end()?;
        }
        Ok(LinkAnswer::default())
    }

    pub(crate) fn fetch_variables(&self, set: &str, is_for_neighbour: bool) -> io::Result<LinkAnswer> {
        let file = self.sets.read(set, VARIABLES_FILE, VARIABLES_FILE)?;
        let stored: InheritedVariables = serde_json::from_reader(BufReader::new(file))?;
        let allowed = if is_for_neighbour { stored.for_neighbours() } else { Some(stored) };
        let variables = allowed.ok_or_else(|| forbidden("the job has credentials, which no neighbour gets"))?;
        Ok(LinkAnswer { variables, ..LinkAnswer::default() })
    }
}
