//! Guest operations that stream data or must not be retried.

use std::fmt::Display;

use tokio::io::AsyncRead;

use super::{Client, ClientError, Download, UploadProgress, uri};
use crate::endpoints as table;
use crate::guests::{GuestExec, GuestFileWritten, GuestProcess};

impl Client {
    /// Starts a program in a guest. Unlike other calls, this is not retried after a lost
    /// connection: the program could run twice.
    pub async fn vm_exec(
        &self,
        vm: impl Display + Sync,
        body: &GuestExec,
    ) -> Result<GuestProcess, ClientError> {
        let info = &table::vm_exec.info;
        let json = serde_json::to_vec(body).map_err(|e| ClientError::Invalid(e.to_string()))?;
        let uri = uri(info, &[&vm], &[]);
        let exchange = async {
            let sent = self.send_with_retries(info, &uri, Some(json.into()), None, false);
            self.receive(sent.await?).await
        };
        let reply = self.limited(exchange).await?;
        self.decode(info, &reply, crate::json::from_slice)
    }

    /// Downloads a file from a guest.
    pub async fn vm_file_read(
        &self,
        vm: impl Display + Sync,
        path: &str,
    ) -> Result<Download, ClientError> {
        self.download(&table::vm_file_read.info, &[&vm, &path], None)
            .await
    }

    /// Creates or replaces a file in a guest.
    pub async fn vm_file_write(
        &self,
        vm: impl Display + Sync,
        path: &str,
        source: impl AsyncRead + Send + Unpin + 'static,
        size_bytes: u64,
        progress: Option<UploadProgress>,
    ) -> Result<GuestFileWritten, ClientError> {
        let info = &table::vm_file_write.info;
        let uri = uri(info, &[&vm, &path], &[]);
        self.upload(info, &uri, source, size_bytes, progress).await
    }
}
