//! Keeps the values of a command's environment variables from every client but the job's owner.
//!
//! `RECORDS` is the only answer to a client that has a job's `PARAMS`, so filtering it covers stored jobs too, and
//! changes no identity. Administrators are not shown the values either, because their listings end up on screens and in
//! logs. They can still get them, as they can run any command on the workers.

use mutirao_auth::{Rights, forbidden};
use mutirao_core::CoreView;
use mutirao_wire::command::without_env_values;
use mutirao_wire::{ErrorAnswer, JobRecord, JobRef, RetryRequest};

/// Tokens without a subject cannot be told apart, so a job without an owner belongs to the administrators.
fn is_owner(rights: &Rights, owner: Option<&str>) -> bool {
    *rights == Rights::All || if owner.is_some() { owner == rights.owner() } else { rights.has_all_methods() }
}

pub(super) fn hide_values(job: &mut JobRecord, rights: &Rights) {
    let is_command = job.view.service.as_ref().is_some_and(|service| service.as_str() == "shell");
    if is_command
        && !is_owner(rights, job.options.owner.as_deref())
        && let Some(params) = job.params.as_ref().and_then(without_env_values)
    {
        job.params = Some(params);
        job.shrink_to_limit();
    }
}

/// Refuses new inputs for another's job that has variables, because they could replace its program with one that prints
/// the values.
pub(super) fn check_retry(rights: &Rights, retry: &RetryRequest, node: CoreView<'_>) -> Result<(), ErrorAnswer> {
    if retry.files.is_none() || rights.has_all_methods() || is_owner(rights, node.owner_of(&retry.job)) {
        return Ok(());
    }
    if has_variables(&retry.job, node) {
        return Err(forbidden(
            "this job has environment variables, so only its owner or an administrator can change its inputs; submit \
             it as a new job",
        ));
    }
    Ok(())
}

fn has_variables(job: &JobRef, node: CoreView<'_>) -> bool {
    node.options_of(job).is_some_and(|options| options.variables.is_some())
        || node.params_of_ref(job).as_ref().and_then(without_env_values).is_some()
}
