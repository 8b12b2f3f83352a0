//! The options with which the nodes of a protected cluster use their credentials. `node up` and `node admin setup` both
//! give these.

/// The options that protect a master. `path` tells where a file of its credentials is.
pub fn master_options(path: impl Fn(&str) -> String) -> Vec<(&'static str, String)> {
    vec![
        ("secret-file", path("secret")),
        ("tls-ca", path("ca.pem")),
        ("tls-cert", path("cert.pem")),
        ("tls-key", path("cert.key")),
        // Workers, proxies and people show a token instead of a certificate.
        ("tls-client-auth", "optional".to_owned()),
    ]
}

/// Like [`master_options`], for a worker.
pub fn worker_options(path: impl Fn(&str) -> String) -> Vec<(&'static str, String)> {
    vec![("token-file", path("token")), ("tls-ca", path("ca.pem"))]
}
