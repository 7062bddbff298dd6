// An OpenID Connect provider, built on oidc-provider. Usage: node provider.js SETTINGS.json
//
// Anyone can sign in under any name, which selects how the provider treats them:
//   denied    is refused.
//   brief*    gets tokens that last ten seconds.
//   *once     gets no refresh token.
//   crowd     is in 300 groups, so the tokens are larger than a cookie or a proxy's header buffer.
// A file `disabled-NAME` in the working directory disables a user, and a file `outage` makes every request fail.
// Each issued and revoked grant is a line on standard output.
"use strict";

const { generateKeyPairSync, randomUUID } = require("node:crypto");
const { existsSync, readFileSync } = require("node:fs");
const https = require("node:https");
const { text } = require("node:stream/consumers");
const { Provider } = require("oidc-provider");

const { issuer, certificate, key, secret, consoles } = JSON.parse(readFileSync(process.argv[2]));

// As at most providers, the subject is not the user's name.
const nameOf = (subject) => subject.replace(/^id-/, "");
const lifetime = (ctx) => (nameOf(ctx.oidc.account.accountId).startsWith("brief") ? 10 : 3600);

function claimsOf(subject) {
  const name = nameOf(subject);
  if (name === "numbered") return { preferred_username: name, groups: ["team-of-numbered", 7] };
  const groups = name === "crowd" ? Array.from({ length: 300 }, (_, index) => `department-number-${index}`) : [];
  return { preferred_username: name, groups: [...groups, `team-of-${name}`] };
}

const client = {
  grant_types: ["authorization_code", "refresh_token"],
  redirect_uris: consoles.map((url) => `${url}/oidc/callback`),
  post_logout_redirect_uris: consoles.map((url) => `${url}/sign-in`),
};
const signingKey = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });

// The library's own pages load fonts from the internet, so all of them are replaced.
const provider = new Provider(issuer, {
  clients: [
    { ...client, client_id: "console", client_secret: secret },
    { ...client, client_id: "public", token_endpoint_auth_method: "none" },
  ],
  jwks: { keys: [signingKey] },
  cookies: { keys: [randomUUID()] },
  pkce: { required: () => true },
  claims: { openid: ["sub"], profile: ["preferred_username", "groups"], email: ["email"] },
  conformIdTokenClaims: false,
  findAccount(_, subject) {
    if (existsSync(`disabled-${nameOf(subject)}`)) return undefined;
    return { accountId: subject, claims: () => ({ sub: subject, ...claimsOf(subject) }) };
  },
  extraTokenClaims: (_, token) => claimsOf(token.accountId),
  issueRefreshToken: (_, __, code) => !code.accountId.endsWith("once"),
  rotateRefreshToken: true,
  ttl: { AccessToken: lifetime, IdToken: (ctx) => (ctx.oidc.account ? lifetime(ctx) : 3600), Grant: 3600, Interaction: 3600, RefreshToken: 3600, Session: 3600 },
  renderError(ctx, error) {
    ctx.body = JSON.stringify(error);
  },
  features: {
    devInteractions: { enabled: false },
    revocation: { enabled: true },
    // An access token is a JWT only if it is requested for a resource, such as `urn:kafka`.
    resourceIndicators: {
      getResourceServerInfo: (_, resource) => ({ scope: "", audience: resource.replace("urn:", ""), accessTokenFormat: "jwt" }),
    },
    rpInitiatedLogout: {
      logoutSource(ctx, form) {
        ctx.body = `<!DOCTYPE html>${form}<button form="op.logoutForm" name="logout" value="yes">Leave the provider</button>`;
      },
    },
  },
});

provider.on("grant.success", ({ oidc }) => console.log(`${oidc.params.grant_type} for ${nameOf(oidc.account.accountId)}`));
provider.on("refresh_token.destroyed", (token) => console.log(`revoked for ${nameOf(token.accountId)}`));

// Asks for the user's name, and grants whatever the client has requested.
async function interact(request, response) {
  const { params, session } = await provider.interactionDetails(request, response);
  if (request.method === "GET" && !session) {
    response.setHeader("Content-Type", "text/html");
    return response.end('<!DOCTYPE html><form method="post">Who are you? <input name="name"><button>Continue</button></form>');
  }

  const accountId = session?.accountId ?? `id-${new URLSearchParams(await text(request)).get("name")}`;
  if (accountId === "id-denied") {
    return provider.interactionFinished(request, response, { error: "access_denied", error_description: "<b>not assigned</b>" });
  }
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  return provider.interactionFinished(request, response, { login: { accountId }, consent: { grantId: await grant.save() } });
}

const serve = provider.callback();
const server = https.createServer({ cert: readFileSync(certificate), key: readFileSync(key) }, (request, response) => {
  if (existsSync("outage")) response.writeHead(503).end();
  else if (request.url.startsWith("/interaction/")) interact(request, response).catch((error) => response.writeHead(500).end(`${error}`));
  else serve(request, response);
});
server.listen(new URL(issuer).port, "127.0.0.1");
