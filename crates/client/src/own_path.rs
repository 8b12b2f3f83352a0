//! Finds out which workers can show a job its project at the project's own path.

use mutirao_auth::AnyClaims;
use mutirao_wire::facts::ListedResources;
use mutirao_wire::project::NEED_OWN_PATH;

use crate::connection::Connection;
use crate::question::list_workers;

/// The names of a master's own workers that run commands, each with whether it offers the own path. `None` if the master
/// does not tell. A worker that has not reported its software yet is left out.
pub fn workers_by_own_path(connection: &Connection) -> Option<Vec<(String, bool)>> {
    let (lines, workers) = list_workers(&mut connection.duplicate()).ok()?;
    let resources = Vec::from_iter(lines.iter().flat_map(|line| ListedResources::from_line(line)));
    if resources.len() != workers.len() {
        return None;
    }
    let mut found = Vec::new();
    for (worker, resources) in workers.into_iter().zip(resources) {
        let names = resources.as_ref().map_or(&[][..], |resources| resources.named.all());
        if worker.owner.is_none() && !names.is_empty() && worker.services.iter().any(|name| name.as_str() == "shell") {
            found.push((worker.name, names.iter().any(|(name, _)| name.as_str() == NEED_OWN_PATH)));
        }
    }
    Some(found)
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
