//! Keeps a response that sets a sticky cookie out of shared caches (RFC 9111 section 5.2.2.7). Such a cache would give
//! the cookie to every client, and so send them all to one backend.

use httparse::Header;

use super::headers::put;

/// Directives of `Cache-Control` that let a shared cache store a response. `private="NAME"` does so, too.
const SHARED_CACHE_DIRECTIVES: [&str; 3] = ["public", "s-maxage", "private"];

/// Writes the fields of a response with a single `Cache-Control`, which begins with `private`. That overrides `Expires`
/// and heuristic caching in shared caches. The directives for browsers are kept.
pub(super) fn write_as_private<'a>(fields: impl Iterator<Item = &'a Header<'a>>, out: &mut Vec<u8>) {
    let mut control = b"private".to_vec();
    for field in fields {
        if field.name.eq_ignore_ascii_case("cache-control") {
            directives(field.value).filter(|it| !is_for_shared_caches(it)).for_each(|it| put!(control, ", ", it));
        } else if !overrides_cache_control(field.name) {
            put!(out, field.name, ": ", field.value, "\r\n");
        }
    }
    put!(out, "Cache-Control: ", control, "\r\n");
}

/// Whether CDNs (RFC 9213), Varnish or nginx obey this field instead of `Cache-Control`.
fn overrides_cache_control(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.ends_with("-cache-control") || ["surrogate-control", "edge-control", "x-accel-expires"].contains(&&*name)
}

fn is_for_shared_caches(directive: &[u8]) -> bool {
    let name = directive.split(|byte| *byte == b'=').next().unwrap_or_default().trim_ascii();
    SHARED_CACHE_DIRECTIVES.iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// Splits at the commas that are outside quoted strings.
fn directives(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let is_separator = move |byte: &u8| {
        is_quoted ^= *byte == b'"' && !is_escaped;
        is_escaped = is_quoted && *byte == b'\\' && !is_escaped;
        *byte == b',' && !is_quoted
    };
    value.split(is_separator).map(<[u8]>::trim_ascii).filter(|directive| !directive.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(fields: &[(&str, &str)]) -> String {
        let fields: Vec<_> = fields.iter().map(|(name, value)| Header { name, value: value.as_bytes() }).collect();
        let mut out = Vec::new();
        write_as_private(fields.iter(), &mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn only_the_directives_for_browsers_remain() {
        for (values, expected) in [
            (&[][..], "private"),
            (&["public, max-age=60", "S-MaxAge=600,, immutable"], "private, max-age=60, immutable"),
            (&["private", "no-store"], "private, no-store"),
            (&[r#"private="a, b", no-cache="c\", public", PUBLIC"#], r#"private, no-cache="c\", public""#),
        ] {
            let fields: Vec<_> = values.iter().map(|value| ("cache-control", *value)).collect();
            assert_eq!(written(&fields), format!("Cache-Control: {expected}\r\n"));
        }
    }

    #[test]
    fn fields_that_would_override_private_are_removed() {
        let fields = ["CDN-Cache-Control", "Expires", "Surrogate-Control", "X-Accel-Expires"].map(|name| (name, "1"));
        assert_eq!(written(&fields), "Expires: 1\r\nCache-Control: private\r\n");
    }
}
