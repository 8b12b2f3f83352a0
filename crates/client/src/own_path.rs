//! Finds out which workers can show a job its project at the project's own path.

use mutirao_auth::AnyClaims;

use crate::connection::Connection;
use crate::question::command_workers;

/// The names of a master's own workers that run commands, each with whether it offers the own path. `None` if the master
/// does not tell. A worker that has not reported its software yet is left out.
pub fn workers_by_own_path(connection: &Connection) -> Option<Vec<(String, bool)>> {
    let workers = command_workers(connection)?.into_iter();
    Some(workers.filter_map(|(worker, resources)| Some((worker, resources.shell?.own_path))).collect())
}

/// Whether some worker can give this user's jobs their own path. `None` if that is unknown, or there are no workers. The
/// jobs of a sandboxed user never get it.
pub fn own_path_is_offered(connection: &Connection) -> Option<bool> {
    let claims = connection.credentials.login.as_ref().and_then(|login| AnyClaims::inspect(&login.token()).ok());
    if matches!(claims, Some(AnyClaims::User(user)) if user.is_sandboxed()) {
        return Some(false);
    }
    let workers = workers_by_own_path(connection)?;
    (!workers.is_empty()).then(|| workers.iter().any(|(_, is_offered)| *is_offered))
}
