// Keeps a typed token off an unencrypted connection to another machine, unless the user agrees.

export const NOT_SENT = 'The token was not sent, because the connection is not encrypted. Use TLS or an SSH tunnel.';
let agreed = false;

/** Whether a token may be sent. Browsers count HTTPS and loopback addresses as secure. */
export function maySendToken() {
  agreed ||= isSecureContext || confirm('This connection is not encrypted, so others on the network could read and use your token. Send it anyway?');
  return agreed;
}
