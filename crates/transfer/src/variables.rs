//! Stores the environment variables sent with `--inherit-env` on the master, and serves them to workers.
//!
//! The variables are one plain file in their own set, so they are encrypted like other files, never enter a cache, and
//! are deleted with their last job. Only the running attempt of such a job can fetch them, and only on this master's
//! workers. They are kept out of the job log and the object store, because those keep deleted data for some time.

use std::io::{self, BufReader, ErrorKind};

use mutirao_auth::Rights;
use mutirao_files::link::{LinkAnswer, LinkRequest};
use mutirao_files::refused;
use mutirao_wire::Attempt;
use mutirao_wire::terminal::{MAX_VARIABLES_BYTES, VARIABLES_FILE};

use crate::grants::{TransferGrant, busy, forbidden, not_found};
use crate::{SharedFiles, Transfers};

impl Transfers<'_> {
    pub(crate) fn grant_store_variables(&self, rights: &Rights, request: &LinkRequest) -> io::Result<TransferGrant> {
        let (set, _) = request
            .variables
            .as_ref()
            .ok_or_else(|| refused("expected PASS or VARIABLES in a request for the --inherit-env variables"))?;
        self.stored_set(rights, request, set, false).map(TransferGrant::StoreVariables)
    }

    pub(crate) fn grant_fetch_variables(&self, attempt: &Attempt, is_lent: bool) -> io::Result<TransferGrant> {
        let view = self.host.view();
        match view.job_options(&attempt.job_id).and_then(|options| options.variables.as_ref()) {
            _ if is_lent => Err(forbidden(
                "the variables of --inherit-env are never sent to a borrowed worker; run the job with \
                     --local",
            )),
            // Answer "busy", so that the worker retries: after a restart of this master, the worker may not have
            // reported the attempt yet. If the attempt was revoked, the worker is told to stop anyway.
            _ if !view.is_running(attempt) => Err(busy("the master does not list this attempt of the job as running")),
            Some(set) => Ok(TransferGrant::FetchVariables(set.to_string())),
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
                "the --inherit-env variables take more than 3 MiB in Base64; unset the largest ones",
            ));
        }
        if self.sets.read(set, VARIABLES_FILE, VARIABLES_FILE).is_err() {
            let mut file = self.sets.write(set, VARIABLES_FILE, VARIABLES_FILE, 0, Some(text.len() as u64))?;
            file.append(&text)?;
            file.end()?;
        }
        Ok(LinkAnswer::default())
    }

    pub(crate) fn fetch_variables(&self, set: &str) -> io::Result<LinkAnswer> {
        let file = self.sets.read(set, VARIABLES_FILE, VARIABLES_FILE)?;
        Ok(LinkAnswer { variables: serde_json::from_reader(BufReader::new(file))?, ..LinkAnswer::default() })
    }
}
