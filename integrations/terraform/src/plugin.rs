//! The plugin's gRPC server.
//!
//! The provider holds the user's token, so it listens on a Unix socket in a directory that only
//! that user can enter. Terraform learns the socket and the certificate from standard output.

use std::convert::Infallible;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::server::Grpc;
use tonic_prost::ProstCodec;

use crate::protocol::Empty;
use crate::provider::Provider;

type Request = hyper::Request<Incoming>;
type Response = hyper::Response<tonic::body::Body>;

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("could not listen on a Unix socket: {0}")]
    Listen(#[from] io::Error),
    #[error("could not create a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error("could not set up TLS: {0}")]
    Tls(#[from] rustls::Error),
}

struct Server {
    provider: Provider,
    shutdown: CancellationToken,
}

/// Serves until Terraform asks the plugin to exit, or has exited itself.
pub async fn serve() -> Result<(), StartError> {
    // Ctrl-C reaches the whole process group. Terraform follows it with `StopProvider`, and needs
    // the replies to the calls in progress to record what they created.
    let _ignored = signal(SignalKind::interrupt())?;
    let parent =
        std::env::var_os("PLUGIN_UNIX_SOCKET_DIR").map_or_else(std::env::temp_dir, Into::into);
    let directory = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(parent)?;
    let socket = directory.path().join("plugin");
    let listener = UnixListener::bind(&socket)?;
    let tls = std::env::var_os("PLUGIN_CLIENT_CERT")
        .map(|_| tls())
        .transpose()?;
    let certificate = tls.as_ref().map_or("", |(_, certificate)| certificate);
    println!("1|6|unix|{}|grpc|{certificate}", socket.display());

    let server = Arc::new(Server {
        provider: Provider::new(),
        shutdown: CancellationToken::new(),
    });
    let terraform = std::os::unix::process::parent_id();
    let mut ticks = tokio::time::interval(std::time::Duration::from_secs(1));
    loop {
        let stream = tokio::select! {
            accepted = listener.accept() => accepted?.0,
            () = server.shutdown.cancelled() => return Ok(()),
            _ = ticks.tick() => match std::os::unix::process::parent_id() == terraform {
                true => continue,
                false => return Ok(()),
            },
        };
        let (server, tls) = (server.clone(), tls.clone());
        tokio::spawn(async move {
            match tls {
                None => answer(stream, server).await,
                Some((acceptor, _)) => match acceptor.accept(stream).await {
                    Ok(stream) => answer(stream, server).await,
                    Err(error) => eprintln!("TLS handshake failed: {error}"),
                },
            }
        });
    }
}

/// Returns an acceptor with a new certificate, and that certificate as the handshake line has it.
fn tls() -> Result<(TlsAcceptor, String), StartError> {
    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let mut config = rustls::ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    let certificate = STANDARD_NO_PAD.encode(identity.cert.der());
    Ok((Arc::new(config).into(), certificate))
}

async fn answer(stream: impl AsyncRead + AsyncWrite + Unpin, server: Arc<Server>) {
    let service = service_fn(move |request| {
        let server = server.clone();
        async move { Ok::<_, Infallible>(route(&server, request).await) }
    });
    let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
        eprintln!("connection to Terraform failed: {error}");
    }
}

async fn route(server: &Server, request: Request) -> Response {
    let provider = &server.provider;
    let path = request.uri().path().to_owned();
    match path.strip_prefix("/tfplugin6.Provider/").unwrap_or(&path) {
        "GetProviderSchema" => unary(request, |_: Empty| async { provider.schemas() }).await,
        "ValidateResourceConfig" => {
            unary(request, |it| async move { provider.validate(&it) }).await
        }
        "ValidateProviderConfig"
        | "ValidateDataResourceConfig"
        | "GetFunctions"
        | "GetResourceIdentitySchemas" => unary(request, |empty: Empty| async { empty }).await,
        "ConfigureProvider" => unary(request, |it| async move { provider.configure(&it) }).await,
        "UpgradeResourceState" => unary(request, |it| async move { provider.upgrade(&it) }).await,
        "ReadResource" => unary(request, |it| provider.refresh(it)).await,
        "PlanResourceChange" => unary(request, |it| provider.plan(it)).await,
        "ApplyResourceChange" => unary(request, |it| provider.apply(it)).await,
        "ImportResourceState" => unary(request, |it| provider.import(it)).await,
        "ReadDataSource" => unary(request, |it| provider.look_up(it)).await,
        "StopProvider" => {
            provider.interrupt();
            unary(request, |empty: Empty| async { empty }).await
        }
        "/plugin.GRPCController/Shutdown" => {
            server.shutdown.cancel();
            unary(request, |empty: Empty| async { empty }).await
        }
        _ => Status::unimplemented(path).into_http(),
    }
}

async fn unary<Q, R, F>(request: Request, handler: impl Fn(Q) -> F) -> Response
where
    Q: prost::Message + Default + Send + 'static,
    R: prost::Message + Send + 'static,
    F: Future<Output = R>,
{
    let service = tower::service_fn(|request: tonic::Request<Q>| {
        let reply = handler(request.into_inner());
        async { Ok::<_, Status>(tonic::Response::new(reply.await)) }
    });
    Grpc::new(ProstCodec::default())
        .unary(service, request)
        .await
}
