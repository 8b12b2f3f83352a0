//! Caches the last response to `/health`, because load balancers repeat the identical request.

use std::time::Duration;

use mutirao_auth::Rights;
use mutirao_wire::time::Time;

use super::HttpCaller;

const LIFETIME: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct ProbeCache {
    request: Vec<u8>,
    /// The rest of the cache key: the connection's rights, and whether it is encrypted.
    caller: Option<(Rights, bool)>,
    response: Vec<u8>,
    until: Time,
}

impl ProbeCache {
    #[inline]
    pub(super) fn response_to(&self, request: &[u8], caller: &HttpCaller, now: Time) -> Option<&[u8]> {
        let (rights, encrypted) = self.caller.as_ref().filter(|_| now < self.until)?;
        let is_same = *rights == caller.basic_rights && *encrypted == caller.encrypted && request == self.request;
        is_same.then_some(&self.response)
    }

    /// Caches a response, unless the request has a token: the cache lookup is not constant-time.
    pub(super) fn store(&mut self, request: &[u8], response: &[u8], caller: &HttpCaller, now: Time) {
        if caller.credential.is_none() {
            request.clone_into(&mut self.request);
            response.clone_into(&mut self.response);
            self.caller = Some((caller.basic_rights.clone(), caller.encrypted));
            self.until = now + LIFETIME;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_request_of_an_equal_caller_is_answered_and_only_briefly() {
        let caller =
            |encrypted, rights| HttpCaller::new([127, 0, 0, 1].into(), ([127, 0, 0, 1], 1).into(), encrypted, rights);
        let mut cache = ProbeCache::default();
        let first = caller(true, Rights::Anonymous);
        let now = Time::ZERO;
        cache.store(b"a", b"b", &first, now);
        assert_eq!(cache.response_to(b"a", &first, now), Some(&b"b"[..]));
        assert_eq!(cache.response_to(b"aa", &first, now), None);
        assert_eq!(cache.response_to(b"a", &first, now + LIFETIME), None);
        assert_eq!(cache.response_to(b"a", &caller(false, Rights::Anonymous), now), None);
        assert_eq!(cache.response_to(b"a", &caller(true, Rights::Open), now), None);
    }
}
