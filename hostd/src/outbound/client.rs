//! The HTTP/1.1 client: one request on one connection.
//!
//! The caller parses the URL, chooses the addresses and time limits, follows redirects and limits
//! the size of the response.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use api::client::connector::{ConnectError, Connection, Connector, Proxy, Stream};
use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Request, Response};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::address::{Policy, Refusal};

/// The addresses that a server may have.
#[derive(Clone, Copy)]
pub(crate) enum Addresses<'a> {
    /// The policy must allow every address of the server.
    AllowedBy(&'a Policy),
    /// No check, for a server that only the cluster's administrator or the boot medium can name.
    Any,
}

/// How to reach one server.
pub(crate) struct Client<'a> {
    /// A name or an address. An IPv6 address can be in brackets.
    pub(crate) host: &'a str,
    pub(crate) port: u16,
    /// `None` for plain HTTP.
    pub(crate) tls: Option<&'a TlsConnector>,
    pub(crate) addresses: Addresses<'a>,
    /// For each address of the server.
    pub(crate) connect_timeout: Duration,
    /// For the name lookup, the TLS handshake, the response's head, and each piece of its body.
    pub(crate) idle_timeout: Duration,
}

/// The step at which a request failed. A timeout is an I/O error of the kind `TimedOut`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    #[error("the host name is not valid for TLS")]
    Name,
    #[error("{address} is {refusal}")]
    Refused { address: IpAddr, refusal: Refusal },
    #[error(transparent)]
    Resolve(io::Error),
    #[error(transparent)]
    Connect(io::Error),
    #[error(transparent)]
    Tls(io::Error),
    #[error(transparent)]
    Transfer(#[from] TransferError),
}

impl From<ConnectError<Refusal>> for ClientError {
    fn from(error: ConnectError<Refusal>) -> Self {
        match error {
            ConnectError::Resolve(error) => Self::Resolve(error),
            ConnectError::Refused(address, refusal) => Self::Refused { address, refusal },
            ConnectError::Connect(error) => Self::Connect(error),
        }
    }
}

/// Why a response or a piece of it did not arrive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error("timed out")]
    Timeout,
    #[error(transparent)]
    Http(#[from] hyper::Error),
}

impl From<TransferError> for io::Error {
    fn from(error: TransferError) -> Self {
        match error {
            TransferError::Timeout => io::ErrorKind::TimedOut.into(),
            TransferError::Http(error) => Self::other(error),
        }
    }
}

/// The body of a response. Dropping it closes the connection.
pub(crate) struct ResponseBody {
    incoming: Incoming,
    idle_timeout: Duration,
    _connection: Connection<Body>,
}

impl ResponseBody {
    /// The next piece, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, TransferError> {
        let data = async {
            while let Some(frame) = self.incoming.frame().await {
                if let Ok(data) = frame?.into_data() {
                    return Ok(Some(data));
                }
            }
            Ok(None)
        };
        let data = timeout(self.idle_timeout, data).await;
        data.unwrap_or(Err(TransferError::Timeout))
    }
}

impl Client<'_> {
    /// Sends a request that has a path as its URI, and a `Host` header.
    pub(crate) async fn send(
        &self,
        request: Request<Body>,
    ) -> Result<Response<ResponseBody>, ClientError> {
        let tcp = self.connect(Proxy::of_host()).await?;
        let stream: Box<dyn Stream> = match self.tls {
            Some(tls) => {
                let connector = self.connector();
                connector.server_name().map_err(|_| ClientError::Name)?;
                connector.secure(tls, tcp).await.map_err(ClientError::Tls)?
            }
            None => Box::new(tcp),
        };
        let exchange = async {
            let mut connection = Connection::<Body>::new(stream).await?;
            let response = connection.sender.send_request(request).await?;
            Ok(response.map(|incoming| ResponseBody {
                incoming,
                idle_timeout: self.idle_timeout,
                _connection: connection,
            }))
        };
        let response = timeout(self.idle_timeout, exchange).await;
        Ok(response.unwrap_or(Err(TransferError::Timeout))?)
    }

    /// Checks the server's addresses, and connects.
    pub(crate) async fn connect(&self, proxy: Option<Proxy>) -> Result<TcpStream, ClientError> {
        let check = |address| match self.addresses {
            Addresses::AllowedBy(policy) => policy.check_here(address),
            Addresses::Any => Ok(()),
        };
        let mut connector = self.connector();
        connector.proxy = proxy;
        Ok(connector.tcp(check).await?)
    }

    fn connector(&self) -> Connector<'_> {
        let mut connector = Connector::new(self.host, self.port, self.idle_timeout);
        connector.connect_timeout = self.connect_timeout;
        connector
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_server_that_stalls_in_its_head_or_body_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client {
            host: "127.0.0.1",
            port: listener.local_addr().unwrap().port(),
            tls: None,
            addresses: Addresses::Any,
            connect_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_millis(500),
        };
        let serve = async |response: &str| {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert_ne!(stream.read(&mut [0; 512]).await.unwrap(), 0);
            stream.write_all(response.as_bytes()).await.unwrap();
            stream
        };
        let get = || client.send(Request::new(Body::empty()));

        let (response, _stream) = tokio::join!(get(), serve("HTTP/1.1 200"));
        assert!(matches!(
            response,
            Err(ClientError::Transfer(TransferError::Timeout))
        ));

        let half = "HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nab";
        let (response, _stream) = tokio::join!(get(), serve(half));
        let mut body = response.unwrap().into_body();
        assert_eq!(body.next().await.unwrap().unwrap(), "ab");
        assert!(matches!(body.next().await, Err(TransferError::Timeout)));
    }
}
