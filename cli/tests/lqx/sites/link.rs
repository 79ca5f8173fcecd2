//! TCP proxies in front of a site's hosts, which count and cut the other site's connections.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

#[derive(Clone)]
pub struct Link(watch::Sender<Traffic>);

#[derive(Default)]
struct Traffic {
    bytes: usize,
    cut_at_bytes: Option<usize>,
    is_cut: bool,
}

impl Link {
    pub fn connected() -> Self {
        Self(watch::Sender::new(Traffic::default()))
    }

    /// Returns an address that leads to `host` until the runtime ends.
    pub async fn listen(self, host: SocketAddr) -> SocketAddr {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(self.clone().relay(client, host));
            }
        });
        address
    }

    /// The TCP payload so far, in both directions.
    pub fn bytes(&self) -> usize {
        self.0.borrow().bytes
    }

    pub fn is_cut(&self) -> bool {
        self.0.borrow().is_cut
    }

    pub fn cut(&self) {
        self.0.send_modify(|it| it.is_cut = true);
    }

    /// Cuts the link once, after this much further traffic.
    pub fn cut_after(&self, bytes: usize) {
        self.0
            .send_modify(|it| it.cut_at_bytes = Some(it.bytes + bytes));
    }

    pub fn restore(&self) {
        self.0.send_modify(|it| it.is_cut = false);
    }

    async fn relay(self, mut client: TcpStream, host: SocketAddr) -> io::Result<()> {
        let mut server = TcpStream::connect(host).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (from_client, to_client) = client.split();
        let (from_server, to_server) = server.split();
        let mut traffic = self.0.subscribe();
        let cut = async { traffic.wait_for(|it| it.is_cut).await.is_ok() };
        tokio::select! {
            result = self.forward(from_client, to_server) => result,
            result = self.forward(from_server, to_client) => result,
            _ = cut => Ok(()),
        }
    }

    async fn forward(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> io::Result<()> {
        let mut buffer = vec![0; 64 << 10];
        loop {
            let count = from.read(&mut buffer).await?;
            if count == 0 || self.is_cut() {
                return Ok(());
            }
            self.0.send_modify(|it| {
                it.bytes += count;
                if it.cut_at_bytes.is_some_and(|limit| it.bytes >= limit) {
                    (it.is_cut, it.cut_at_bytes) = (true, None);
                }
            });
            to.write_all(&buffer[..count]).await?;
        }
    }
}
