//! Third-party servers, for the tests that `tools/scripts/test-external-services.sh` runs.

use std::{path::Path, process::Command};

use crate::{ACCESS_KEY, Process, Request, Response, SECRET_KEY, free_address, must, post, put, wait_for};

/// A server that is killed on drop.
pub struct ExternalServer {
    pub process: Process,
    pub port: u16,
}

impl ExternalServer {
    /// Runs a command line in which `PORT` stands for a free port.
    pub fn start(line: &str) -> Self {
        let address = must(free_address());
        let port = address.port();
        let line = line.replace("PORT", &port.to_string());
        let (program, arguments) = line.split_once(' ').expect("arguments");
        let mut process = must(Process::spawn(Command::new(program).args(arguments.split(' ')), None));
        must(process.wait_for_port(address));
        Self { process, port }
    }

    /// Starts a MinIO in `folder` that has the credentials of the tests and the bucket `cold`.
    pub fn minio(folder: &Path) -> Self {
        let minio = Self::start(&format!(
            "env MINIO_ROOT_USER={ACCESS_KEY} MINIO_ROOT_PASSWORD={SECRET_KEY} MINIO_BROWSER=off MINIO_UPDATE=off \
             minio server --address 127.0.0.1:PORT {}",
            folder.display()
        ));
        wait_for("MinIO", || (put("/cold", "").send_to(minio.port).status == 200).then_some(()));
        minio
    }

    /// Sends an unsigned POST, and repeats it until the service is ready to accept it.
    pub fn post(&self, path: &str, headers: &[(&str, &str)], body: &str) -> Response {
        let request =
            headers.iter().fold(post(path, body), |request, (name, value)| request.with(name, value));
        wait_for("the server's consent", || {
            Some(self.send(&request)).filter(|response| response.status < 300)
        })
    }

    /// Sends a POST once, without a signature.
    pub fn send(&self, request: &Request) -> Response {
        request.send_anonymously_to(self.port)
    }
}
