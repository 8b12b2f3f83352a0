//! The options that point the nodes of a secured cluster to their credentials. Used by both `mutirao up` and
//! `mutirao admin setup`.

/// The options that secure a master. `path` maps the name of a credential file to its path.
pub fn master_options(path: impl Fn(&str) -> String) -> Vec<(&'static str, String)> {
    vec![
        ("secret-file", path("secret")),
        ("tls-ca", path("ca.pem")),
        ("tls-cert", path("cert.pem")),
        ("tls-key", path("cert.key")),
        // Workers, proxies and users present a token instead of a certificate.
        ("tls-client-auth", "optional".to_owned()),
    ]
}

/// Like [`master_options`], for a worker.
pub fn worker_options(path: impl Fn(&str) -> String) -> Vec<(&'static str, String)> {
    vec![("token-file", path("token")), ("tls-ca", path("ca.pem"))]
}
