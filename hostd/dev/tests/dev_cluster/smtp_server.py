"""Runs aiosmtpd on loopback in DIR, once per kind of encryption, and prints the three ports.

Each accepted message is appended to DIR/received as a line of JSON.
"""

import asyncio
import email
import email.policy
import json
import os
import ssl
import sys

from aiosmtpd.smtp import SMTP, AuthResult

os.chdir(sys.argv[1])
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("cert.pem", "key.pem")


class Handler:
    async def handle_DATA(self, server, session, envelope):
        message = email.message_from_bytes(envelope.content, policy=email.policy.default)
        received = {
            "encrypted": server.transport.get_extra_info("ssl_object") is not None,
            "authenticated": bool(session.authenticated),
            "client": session.host_name,
            "recipients": envelope.rcpt_tos,
            "headers": {name: str(value) for name, value in message.items()},
            "body": message.get_content(),
        }
        with open("received", "a") as file:
            file.write(json.dumps(received) + "\n")
        return "250 OK"


def authenticate(server, session, envelope, mechanism, account):
    if (account.login, account.password) == (b"lqx", sys.argv[2].encode()):
        return AuthResult(success=True)
    # A careless server, whose refusal repeats the password.
    return AuthResult(success=False, handled=False, message=f"535 not {account.password.decode()}")


async def listen(wrapper=None, **options):
    def session():
        return SMTP(Handler(), hostname="localhost", authenticator=authenticate, **options)

    loop = asyncio.get_running_loop()
    server = await loop.create_server(session, "127.0.0.1", 0, ssl=wrapper)
    return server.sockets[0].getsockname()[1]


async def main():
    ports = {
        "starttls": await listen(tls_context=tls, require_starttls=True, auth_required=True),
        "tls": await listen(tls, auth_require_tls=False),
        "none": await listen(),
    }
    print(json.dumps(ports), flush=True)
    await asyncio.Event().wait()


asyncio.run(main())
