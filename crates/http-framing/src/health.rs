//! Which responses to a health check count as healthy.

/// The default health check path. Backends are not required to implement it.
pub const DEFAULT_HEALTH_PATH: &str = "/health";

/// Whether `status` counts as healthy for a check of `path`. A 4xx status is accepted only for the default path, which
/// servers need not implement.
pub fn is_healthy(status: u16, path: &str) -> bool {
    (200..400).contains(&status) || ((400..500).contains(&status) && path == DEFAULT_HEALTH_PATH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_that_switches_protocols_unasked_is_not_healthy() {
        let healthy = [101, 200, 302, 404, 500].map(|status| is_healthy(status, DEFAULT_HEALTH_PATH));
        assert_eq!(healthy, [false, true, true, true, false]);
    }
}
