// Commands on the hosts of the test bed.

import { execute, requiredVariable } from "./tools.js";

/** @param {string[]} args The arguments of `cargo bed`. */
export function bed(...args) {
  return execute(requiredVariable("BED_PROGRAM"), ["--name", requiredVariable("BED_NAME"), ...args]);
}

/**
 * Runs the CLI as root on h1.
 * @param {string} args Quoted for a shell.
 */
export function shoal(args) {
  return bed("exec", "1", `shoal ${args}`);
}

/**
 * Deploys a file of `cluster/stacks/dashboard` as the stack of the same name.
 * @param {string} stack
 */
export function deploy(stack, { variables = "", flags = "" } = {}) {
  return bed(
    "exec",
    "1",
    `${variables} shoal stack deploy --resolve-image never ${flags} -c dashboard/${stack}.yaml ${stack}`,
  );
}

/**
 * @param {string} name
 * @param {string} args The flags, the image and the command.
 */
export function createService(name, args) {
  return shoal(
    `service create --name ${name} --no-resolve-image --update-monitor 0s --stop-grace-period 1s ${args}`,
  );
}

/**
 * Starts a canary of `shoal/traffic` that pauses at 20% of the connections.
 * @param {string} service
 * @param {number} version
 */
export function startCanary(service, version) {
  return shoal(`service update --detach --no-resolve-image --image shoal/traffic:${version} ${service}`);
}

/**
 * Creates a service at version 1, for {@link startCanary}.
 * @param {string} name
 */
export function createCanaryService(name) {
  return createService(name, "--update-strategy canary --update-steps 20:manual shoal/traffic:1");
}

/** Sends ten requests through the route of `shop_web`. */
export function requestShop() {
  return bed("exec", "1", "curl -sSf -m 20 -H 'Host: shop.example.com' 'http://10.99.0.11/?[1-10]'");
}
