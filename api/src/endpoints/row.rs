//! The macros that expand a row of the table. `table` describes the columns.

/// Declares each row's [`Endpoint`](super::Endpoint) and client method, the list `ROWS`, and a
/// macro that passes the rows' names to another macro.
macro_rules! endpoints {
    (macro $names:ident; $(
        $(#[doc = $doc:literal])+
        $name:ident $params:tt: $tag:ident $method:ident $path:literal, $rule:tt, $host:ident,
            $modes:ident, $request:ident $(<$body:ty>)? => $status:literal
            $reply:ident $(<$item:ty>)? $(, $query:ident)* $([$secret:ident])?;
    )+) => {
        $(
            $(#[doc = $doc])+
            #[allow(non_upper_case_globals)] // The handler and the client method have this name too.
            pub static $name: $crate::endpoints::Endpoint<
                $crate::endpoints::$request $(<$body>)?,
                $crate::endpoints::$reply $(<$item>)?,
            > = {
                use $crate::endpoints::{Body, Endpoint, Info, Method, Modes, Rule, ServedBy};
                type Request = $crate::endpoints::$request $(<$body>)?;
                type Reply = $crate::endpoints::$reply $(<$item>)?;
                let rule: Rule = rule!($rule);
                Endpoint {
                    info: Info {
                        name: stringify!($name),
                        tag: stringify!($tag),
                        method: Method::$method,
                        path: $path,
                        access: rule.access(),
                        rule,
                        served_by: ServedBy::$host,
                        modes: Modes::$modes,
                        secret: is_secret!($($secret)?),
                        doc: concat!($($doc),+),
                        query: &[$($query),*],
                        request: <Request as Body>::KIND,
                        reply: <Reply as Body>::KIND,
                        status: $status,
                        request_schema: <Request as Body>::schema,
                        reply_schema: <Reply as Body>::schema,
                    },
                    types: std::marker::PhantomData,
                }
            };

            client_method! {
                $name $params $path ($crate::endpoints::$reply $(<$item>)?) [$($body)?]
            }
        )+

        pub(super) static ROWS: &[&$crate::endpoints::Info] = &[$(&$name.info),+];

        #[doc(hidden)]
        #[macro_export]
        macro_rules! $names {
            ($callback:ident) => {
                $callback! { $($name)+ }
            };
        }
    };
}

macro_rules! rule {
    ([$rule:ident]) => {
        $crate::endpoints::Rule::$rule
    };
    ([$action:ident on $($target:ident)+]) => {
        $crate::endpoints::Rule::Requires($crate::access::Action::$action, target!($($target)+))
    };
}

macro_rules! target {
    (Cluster) => {
        $crate::endpoints::Target::Cluster
    };
    (Filtered) => {
        $crate::endpoints::Target::Filtered
    };
    (FloatingIp) => {
        $crate::endpoints::Target::FloatingIp
    };
    (Project) => {
        $crate::endpoints::Target::Project
    };
    (Project from $kind:ident) => {
        $crate::endpoints::Target::ProjectFrom($crate::projects::ObjectKind::$kind)
    };
    ($kind:ident) => {
        $crate::endpoints::Target::Object($crate::projects::ObjectKind::$kind)
    };
}

macro_rules! is_secret {
    () => {
        false
    };
    (secret) => {
        true
    };
}

macro_rules! client_method {
    ($name:ident (..) $($rest:tt)+) => {};
    ($name:ident ($($param:ident),*) $path:literal ($reply:ty) [$($body:ty)?]) => {
        const _: () = assert!(
            $crate::endpoints::row::param_count($path)
                == <[&str]>::len(&[$(stringify!($param)),*]),
            "a client method needs one parameter for each parameter of its path",
        );

        impl $crate::client::Client {
            #[doc = concat!("The endpoint `", stringify!($name), "` of [`crate::endpoints`].")]
            pub async fn $name(
                &self
                $(, $param: impl std::fmt::Display + Sync)*
                $(, body: &$body)?
            ) -> Result<<$reply as $crate::endpoints::ReplyBody>::Value, $crate::client::ClientError> {
                use $crate::client::{Client, ClientError, Exchange};
                use $crate::endpoints::ReplyBody;

                // These functions are not generic, so the serde code is compiled once, in this
                // crate, and not in every crate that calls the method.
                fn send<'a>(
                    client: &'a Client,
                    path: &[&(dyn std::fmt::Display + Sync)]
                    $(, body: &$body)?
                ) -> Exchange<'a> {
                    client.exchange(&$name.info, path, &[], encode!($(body as &$body)?))
                }
                fn decode(
                    client: &Client,
                    reply: Result<bytes::Bytes, ClientError>,
                ) -> Result<<$reply as ReplyBody>::Value, ClientError> {
                    client.decode(&$name.info, &reply?, <$reply as ReplyBody>::decode)
                }
                decode(self, send(self, &[$(&$param),*] $(, body as &$body)?).await)
            }
        }
    };
}

macro_rules! encode {
    () => {
        Ok(None)
    };
    ($body:expr) => {
        serde_json::to_vec($body).map(Some)
    };
}

/// The number of names in braces in a path.
pub(super) const fn param_count(path: &str) -> usize {
    let (mut rest, mut count) = (path.as_bytes(), 0);
    while let [first, tail @ ..] = rest {
        count += (*first == b'{') as usize;
        rest = tail;
    }
    count
}
