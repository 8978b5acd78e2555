// A real OpenID provider on a free port, which prints its issuer. Every password is right, and everybody is in the
// group "payments". The argument is the directory in which npm has installed oidc-provider.
import { createServer } from "node:http";
import { pathToFileURL } from "node:url";

const { default: Provider } = await import(pathToFileURL(`${process.argv[2]}/node_modules/oidc-provider/lib/index.js`));
const server = createServer().listen(0, "127.0.0.1", () => {
  const issuer = `http://127.0.0.1:${server.address().port}`;
  const provider = new Provider(issuer, {
    clients: [{
      client_id: "spikectl",
      application_type: "native",
      token_endpoint_auth_method: "none",
      redirect_uris: ["http://127.0.0.1/callback"],
      grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
    }],
    claims: { openid: ["sub"], groups: ["groups"] },
    conformIdTokenClaims: false,
    features: { deviceFlow: { enabled: true } },
    findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, groups: ["payments"] }) }),
  });
  server.on("request", provider.callback());
  console.log(`issuer ${issuer}`);
});
