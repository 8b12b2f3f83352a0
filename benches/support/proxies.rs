//! Configures our load balancer, nginx and HAProxy equivalently: round robin, keep-alive on both sides, the same
//! forwarding headers with a request id, buffers that hold a whole response, no access log and no health checks.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use super::BenchError;
use super::http::{nginx_temp_paths, nginx_tls};
use super::process::{command, nginx};
use super::transport::BenchTls;

/// The headers that our proxy adds to a request: the name, and the value in nginx syntax and in HAProxy syntax.
pub(crate) const HEADERS: [(&str, &str, &str); 7] = [
    ("X-Forwarded-For", "$remote_addr", "%[src]"),
    ("X-Forwarded-Host", "$http_host", "%[req.hdr(host)]"),
    ("X-Forwarded-Proto", "SCHEME", "SCHEME"),
    ("Forwarded", "for=$remote_addr;host=$http_host;proto=SCHEME", "for=%[src];host=%[req.hdr(host)];proto=SCHEME"),
    ("Via", "1.1 mutirao", "1.1 mutirao"),
    // Use counters, because `$request_id` would make nginx ask OpenSSL for random bytes, which is slower.
    ("X-Request-ID", "0123abcd-$connection-$connection_requests", "0123abcd-%rt"),
    ("X-Proxy-ID", "0123abcd", "0123abcd"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProxyProgram<'a> {
    Node(&'a Path),
    Nginx,
    Haproxy,
    /// nginx that adds no headers.
    BareNginx,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ProxySetup<'a> {
    pub(crate) kind: ProxyProgram<'a>,
    pub(crate) backends: [SocketAddr; 2],
    /// The number of event loops (threads or worker processes).
    pub(crate) threads: usize,
    pub(crate) tls: Option<&'a BenchTls>,
    pub(crate) websocket: bool,
}

impl ProxySetup<'_> {
    /// Writes the proxy's configuration files. Returns its name in reports, and the command to run in `directory`.
    pub(crate) fn prepare(&self, port: u16, directory: &Path) -> Result<(&'static str, Command), BenchError> {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        match self.kind {
            ProxyProgram::Node(path) => {
                let ProxySetup { backends: [first, second], threads, .. } = self;
                let line = format!(
                    "proxy --port {port} --backends http://{first},http://{second} --algorithm round_robin \
                     --threads {threads} --health-path none --data-dir state --log-level error"
                );
                let mut command = command(path, &line);
                command.args(self.tls.iter().flat_map(|tls| ["--tls-cert", &tls.certificate, "--tls-key", &tls.key]));
                Ok(("node", command))
            }
            ProxyProgram::Nginx | ProxyProgram::BareNginx => {
                let command = nginx(directory, &self.nginx_conf(port).replace("SCHEME", scheme))?;
                Ok((if self.kind == ProxyProgram::Nginx { "nginx" } else { "bare" }, command))
            }
            ProxyProgram::Haproxy => {
                if let Some(tls) = self.tls {
                    std::fs::copy(&tls.certificate, directory.join("site.pem"))?;
                    std::fs::copy(&tls.key, directory.join("site.pem.key"))?;
                }
                std::fs::write(directory.join("proxy.conf"), self.haproxy_conf(port).replace("SCHEME", scheme))?;
                Ok(("haproxy", command("haproxy", "-db -f proxy.conf")))
            }
        }
    }

    /// The number of worker processes that the proxy starts.
    pub(crate) fn workers(&self) -> usize {
        if matches!(self.kind, ProxyProgram::Nginx | ProxyProgram::BareNginx) { self.threads } else { 0 }
    }

    fn nginx_conf(&self, port: u16) -> String {
        let ProxySetup { backends: [first, second], threads, .. } = self;
        let mut headers = vec![("Host", "$http_host"), ("Connection", if self.websocket { "upgrade" } else { "" })];
        headers.extend(self.websocket.then_some(("Upgrade", "$http_upgrade")));
        if self.kind == ProxyProgram::Nginx {
            headers.extend(HEADERS.map(|(name, value, _)| (name, value)));
        }
        let headers: String =
            headers.iter().map(|(name, value)| format!("proxy_set_header {name} '{value}';")).collect();
        let paths = nginx_temp_paths();
        let tls = nginx_tls(self.tls);
        format!(
            "daemon off; worker_processes {threads}; pid nginx.pid; events {{ worker_connections 512; }}
             http {{
                 access_log off; server_tokens off; keepalive_requests 1000000000; {paths}
                 proxy_http_version 1.1; proxy_redirect off; proxy_buffer_size 16k; proxy_buffers 4 16k;
                 proxy_headers_hash_bucket_size 128; {headers}
                 upstream both {{ server {first}; server {second}; keepalive 128; keepalive_requests 1000000000; }}
                 server {{ listen 127.0.0.1:{port} reuseport {tls}; location / {{ proxy_pass http://both; }} }}
             }}"
        )
    }

    fn haproxy_conf(&self, port: u16) -> String {
        let ProxySetup { backends: [first, second], threads, .. } = self;
        let headers = HEADERS.map(|(name, _, value)| format!("http-request set-header {name} '{value}'\n")).concat();
        let tls = if self.tls.is_some() { "ssl crt site.pem" } else { "" };
        // HAProxy limits its connection pool to a fifth of its file descriptors, and lower-cases header names.
        format!(
            "global
                 nbthread {threads}
                 maxconn 1024
                 h1-case-adjust content-length Content-Length
             listen both
                 mode http
                 bind 127.0.0.1:{port} {tls}
                 timeout connect 2s
                 timeout client 75s
                 timeout server 75s
                 option h1-case-adjust-bogus-client
                 balance roundrobin
                 http-reuse always
                 {headers}
                 server first {first}
                 server second {second}\n"
        )
    }
}
