//! [`Bucket`]: MinIO, or the weaker `rclone serve s3`, on loopback. See `tests/buckets.sh`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use crate::support::process::{Folder, Process, free_ports, tool};
use crate::support::skip::skip;
use crate::support::wait::until;

pub(crate) const URL: &str = "s3://kat/prod";
pub(super) const USER: &str = "archivist";
pub(super) const SECRET: &str = "a-secret-of-the-test";

pub(crate) struct Bucket {
    process: Option<Process>,
    program: PathBuf,
    data: PathBuf,
    port: u16,
    folder: Folder,
}

impl Bucket {
    /// Starts `minio` or `rclone`; `None`, and a message, if it is not installed.
    pub(crate) fn start(program: &str) -> Option<Bucket> {
        let folder = Folder::new();
        Bucket::start_in(program, &folder.path("data"), folder)
    }

    pub(super) fn start_in(program: &str, data: &Path, folder: Folder) -> Option<Bucket> {
        let path = tool("buckets/bin").join(program);
        if !path.exists() {
            skip(format!("{program} is missing: run `make buckets`, with micromamba"));
            return None;
        }
        // Both take a directory for a bucket.
        fs::create_dir_all(data.join("kat")).unwrap();
        let [port] = free_ports();
        let mut bucket =
            Bucket { process: None, program: path, data: data.to_owned(), port, folder };
        bucket.resume();
        Some(bucket)
    }

    pub(super) fn kill(&mut self) {
        self.process = None;
    }

    /// Starts the server unless it runs, and waits until it refuses a request without credentials.
    pub(super) fn resume(&mut self) {
        let (mut command, address) =
            (self.folder.command(&self.program), format!("127.0.0.1:{}", self.port));
        if self.program.ends_with("minio") {
            command.envs([("MINIO_ROOT_USER", USER), ("MINIO_ROOT_PASSWORD", SECRET)]);
            command.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off")]);
            command.args(["server", "--quiet", "--address", &address]);
        } else {
            command.args([
                "serve",
                "s3",
                "--addr",
                &address,
                "--auth-key",
                &format!("{USER},{SECRET}"),
            ]);
        }
        let log = self.folder.path("server.log");
        self.process.get_or_insert_with(|| Process::start(command.arg(&self.data), log));
        until("the bucket serves", || {
            let (mut stream, mut head) = (TcpStream::connect(&address).ok()?, [0; 10]);
            stream.write_all(b"GET /kat HTTP/1.1\r\nHost: localhost\r\n\r\n").ok()?;
            stream.read_exact(&mut head).ok().filter(|()| head.ends_with(b" 4"))
        });
    }

    pub(crate) fn variables(&self) -> [(&'static str, String); 3] {
        [
            ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}/", self.port)),
            ("AWS_ACCESS_KEY_ID", USER.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
        ]
    }
}
