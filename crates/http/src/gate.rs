//! Access control for a proxy's own routes, whose port may be public.
//!
//! With a secret, every caller needs a token. Without one, only direct connections from this machine are allowed.

use std::net::IpAddr;
use std::time::Duration;

use mutirao_auth::{Revocations, Secret, TokenAuthority, unauthorized};
use mutirao_http_framing::Head;
use mutirao_wire::Permission;

use super::response::{DateField, ResponseOptions};
use super::tokens::{parse_authorization, refuse};
use super::{AllowedSites, Response};

/// Prefixes of the header names that show that a request was forwarded by another proxy.
const FORWARDING_HEADERS: [&str; 4] = ["forwarded", "x-forwarded-", "x-real-ip", "via"];

pub struct ProxyGate(TokenAuthority);

impl ProxyGate {
    pub fn new(secret: Option<Secret>) -> ProxyGate {
        ProxyGate(TokenAuthority { secret, has_token: false, checks_accounts: false, revoked: Revocations::default() })
    }

    /// Whether callers need a token.
    pub fn is_protected(&self) -> bool {
        self.0.is_protected()
    }

    /// Authorises a request. The error explains how to get access. `wall` is the time since 1970, and
    /// `may_prompt` says whether a browser may be asked for a token.
    pub fn admit(
        &self,
        head: &Head<'_>,
        peer: IpAddr,
        may_prompt: bool,
        needs: Permission,
        wall: Duration,
    ) -> Result<(), Response> {
        let cross_site =
            |_| Response::refusal(403, "pages of other sites may not use this proxy's routes; open /proxy/");
        AllowedSites::default().check_origin(head).map_err(cross_site)?;
        if !self.is_protected() {
            return admit_local(head, peer);
        }
        let missing =
            || unauthorized("this proxy is protected; send a token from `mutirao admin token` as a bearer token");
        let token = head.field("authorization").and_then(parse_authorization).ok_or_else(missing);
        token
            .and_then(|token| self.0.check(&token, wall.as_secs())?.require(needs))
            .map_err(|it| refuse(head, it, may_prompt))
    }
}

/// Whether a request has come through a proxy, so that the connection says nothing about its sender.
pub(super) fn is_forwarded(head: &Head<'_>) -> bool {
    let starts_with =
        |name: &str, start: &str| name.get(..start.len()).is_some_and(|it| it.eq_ignore_ascii_case(start));
    head.fields.iter().any(|field| FORWARDING_HEADERS.iter().any(|start| starts_with(field.name, start)))
}

fn admit_local(head: &Head<'_>, peer: IpAddr) -> Result<(), Response> {
    let cause = if !peer.to_canonical().is_loopback() {
        "does not come from a loopback address"
    } else if is_forwarded(head) {
        "came through another proxy"
    } else if AllowedSites::default().check_host(head).is_err() {
        "names a host other than localhost or an IP address"
    } else {
        return Ok(());
    };
    let advice = "connect to 127.0.0.1 on the proxy's machine, or start the proxy with --secret-file and send a token";
    Err(Response::refusal(403, format!("this request {cause}; {advice}")))
}

/// Appends a response with `Connection: close`.
pub fn write_last(mut response: Response, head: &Head<'_>, wall: Duration, out: &mut Vec<u8>) {
    let mut options = ResponseOptions::from_request(head);
    options.keep_alive = false;
    response.write(&options, DateField::default().at(wall), out);
}

#[cfg(test)]
mod tests {
    use super::*;
    use mutirao_http_framing::field_space;

    #[test]
    fn without_a_secret_only_loopback_addresses_get_in() {
        let mut space = field_space();
        let head = Head::parse(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", &mut space).unwrap().unwrap();
        let admits = |ip: &str| {
            ProxyGate::new(None).admit(&head, ip.parse().unwrap(), true, Permission::Read, Duration::ZERO).is_ok()
        };
        assert_eq!(["::1", "::ffff:127.0.0.1", "192.0.2.1", "2001:db8::1"].map(admits), [true, true, false, false]);
    }
}
