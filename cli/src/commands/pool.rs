//! `lqx pool`.

use api::client::Client;
use api::pools::{self, PoolCreate, PoolKind, PoolUpdate};

use super::vm::no_more;
use super::{finish, limits};
use crate::failure::Failure;
use crate::options::Pool;
use crate::output::{Output, word};

pub(super) async fn run(client: &Client, command: Pool, output: Output) -> Result<(), Failure> {
    match command {
        Pool::Ls => {
            let pools = client.pool_list().await?.items;
            output.list(
                &pools,
                &["name", "phase", "where", "volumes", "why"],
                |pool| {
                    vec![
                        pool.name.to_string(),
                        word(&pool.phase),
                        place(pool),
                        pool.volumes.to_string(),
                        why(pool).unwrap_or_default(),
                    ]
                },
            )
        }
        Pool::Show { pool } => {
            let pool = client.pool_get(&pool).await?;
            let mut text = format!(
                "{}: {}\nwhere    {}\nvolumes  {}",
                pool.name,
                word(&pool.phase),
                place(&pool),
                pool.volumes
            );
            text += &limits::show("", &pool.limits);
            if let Some(condition) = &pool.condition {
                text += &format!(
                    "\nwhy      {}\nnext     {}",
                    condition.cause, condition.next
                );
            }
            output.object(&pool, text)
        }
        Pool::Create { name, nfs, wait } => {
            let (server, export) = nfs.split_once(":/").ok_or_else(|| {
                Failure::Usage("write server and folder as in nas.example.org:/srv/vms".to_owned())
            })?;
            let kind = PoolKind::Nfs {
                server: server.trim_matches(['[', ']']).to_owned(),
                export: format!("/{export}"),
            };
            let accepted = client.pool_create(&PoolCreate { name, kind }).await?;
            let name = &accepted.object.name;
            finish(client, accepted.task, &wait, &format!("creating {name}")).await?;
            output.object(&accepted.object, format!("pool {name} created"))
        }
        Pool::Limit { pool, limits } => {
            let (limits, rest) = limits::of_disk(limits.iter().map(String::as_str))?;
            no_more(&rest)?;
            let pool = client.pool_update(&pool, &PoolUpdate { limits }).await?;
            output.object(&pool, format!("pool {} has the new limits", pool.name))
        }
        Pool::Rm { pool, wait } => {
            let removal = client.pool_delete(&pool).await?;
            finish(client, removal.task, &wait, &format!("giving {pool} up")).await?;
            output.object(&removal, format!("pool {pool} given up"))
        }
    }
}

fn place(pool: &pools::Pool) -> String {
    let PoolKind::Nfs { server, export } = &pool.kind;
    format!("{server}:{export}")
}

fn why(pool: &pools::Pool) -> Option<String> {
    let condition = pool.condition.as_ref()?;
    Some(condition.cause.clone())
}
