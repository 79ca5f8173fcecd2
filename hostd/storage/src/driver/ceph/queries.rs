//! The reads that a host repeats while it is idle. One long-lived client serves them all.
//!
//! The client logs in for each query, as `rbd` would. It therefore uses the current settings, and a
//! probe notices a rejected key.

use std::collections::BTreeMap;
use std::io;

use super::client::{Client, explain_loss};
use super::{Ceph, ENOENT};
use crate::driver::program::QUICK;
use crate::driver::{DriverError, Result};
use crate::locked;

/// The image has no Python binding for librbd, so this calls the OSDs' `rbd` class as librbd does
/// (`cls_rbd_client.cc`). Like `rbd ls`, `images` includes the images whose removal has begun: they
/// are in the trash, with the source 3. Only a namespace has a directory before its first image.
const SCRIPT: &str = r"
def take(data, at):
    end = at + 4 + int.from_bytes(data[at:at + 4], 'little')
    return data[at + 4:end], end
def call(pool, name, method, data):
    return pool.execute(name, 'rbd', method, data, 16 << 20)[1]
def entries(pool, name, method, page, version_bytes=0, required=False):
    key, count = b'', page
    while count == page:
        after = len(key).to_bytes(4, 'little') + key
        try:
            data = call(pool, name, method, after + page.to_bytes(8, 'little'))
        except rados.ObjectNotFound:
            if required:
                raise
            return
        count, at = int.from_bytes(data[:4], 'little'), 4
        for _ in range(min(count, page)):
            key, at = take(data, at)
            value, at = take(data, at + version_bytes)
            yield key, value
def answer(cluster, pool_name, namespace, query, argument):
    if query == 'mon':
        return cluster.mon_command(argument, b'')
    with cluster.open_ioctx(pool_name) as pool:
        pool.set_namespace(namespace)
        if query == 'images':
            images = entries(pool, 'rbd_directory', 'dir_list', 1024, required=namespace)
            trash = entries(pool, 'rbd_trash', 'trash_list', 1024, version_bytes=2)
            words = [name for name, _ in images]
            words += [take(spec, 1)[0] for _, spec in trash if spec[0] == 3]
        else:
            image = take(call(pool, 'rbd_id.' + argument, 'get_id', b''), 0)[0].decode()
            pairs = entries(pool, 'rbd_header.' + image, 'metadata_list', 64)
            words = [word for pair in pairs for word in pair]
    return 0, b''.join(word + b'\0' for word in words), ''
for line in source:
    user, *request = line[:-1].decode().split('\t')
    cluster = rados.Rados(conffile=sys.argv[1], rados_id=user)
    try:
        cluster.connect()
        reply(*answer(cluster, *request))
    except rados.Error as error:
        is_malformed_key = error.errno == 22 and cluster.state != 'connected'
        reply(13 if is_malformed_key else error.errno or 5, b'', str(error))
    cluster.shutdown()
";

impl Ceph {
    /// The names of all images.
    pub(super) fn query_images(&self) -> Result<Vec<String>> {
        match self.query(&mut locked(&self.client), "images", "") {
            Err(DriverError::Program { status: ENOENT, .. }) => {
                Err(self.missing(&*self.connection()?))
            }
            names => Ok(names?.split_terminator('\0').map(str::to_owned).collect()),
        }
    }

    pub(super) fn query_metadata(&self, image: &str) -> Result<BTreeMap<String, String>> {
        let output = self.query(&mut locked(&self.client), "metadata", image)?;
        let mut words = output.split_terminator('\0').map(str::to_owned);
        Ok(std::iter::from_fn(|| words.next().zip(words.next())).collect())
    }

    /// Uses the client in `kept`, or starts one and leaves it there.
    pub(super) fn query(&self, kept: &mut Option<Client>, verb: &str, of: &str) -> Result<String> {
        let connection = self.connection()?;
        let lost = |error: io::Error| match error.kind() {
            io::ErrorKind::WouldBlock => self.unreachable(&connection),
            _ => DriverError::Unreachable(explain_loss("a query", &error)),
        };
        let mut client = match kept.take_if(Client::is_reusable) {
            Some(client) => client,
            None => {
                let python = hostd_sys::engines::command("python3")?;
                let mut client = Client::spawn(python, SCRIPT, &[&self.config])?;
                client.receive().map_err(lost)?;
                client.set_reply_limit(QUICK)?;
                client
            }
        };
        let (user, pool) = (&connection.settings.user, &connection.settings.pool);
        let namespace = connection.settings.namespace.as_deref().unwrap_or_default();
        let line = format!("{user}\t{pool}\t{namespace}\t{verb}\t{of}\n");
        let (status, output, message) = client.request(line.as_bytes()).map_err(lost)?;
        *kept = Some(client);
        if status != 0 {
            let printable = message.chars().filter(|it| !it.is_control());
            let error = DriverError::Program {
                program: "librados",
                status,
                message: printable.take(600).collect(),
            };
            return Err(self.explain(&connection, error));
        }
        Ok(String::from_utf8_lossy(&output).into_owned())
    }
}
