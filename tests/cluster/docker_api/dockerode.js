// Usage: node dockerode.js SOCKET
// dockerode sends all options of a call both in the query and in the body.
const assert = require('node:assert/strict');
const Docker = require('dockerode');

const docker = new Docker({socketPath: process.argv[2]});

// Writes back an object's spec with changes, and returns the response and the object.
async function update(handle, changes) {
  const {Version, Spec} = await handle.inspect();
  const response = await handle.update({version: Version.Index, ...Spec, ...changes});
  return [response, await handle.inspect()];
}

async function main() {
  const Labels = {a: 'b'};
  const [, node] = await update(docker.getNode((await docker.listNodes())[0].ID), {Labels});
  assert.deepEqual(node.Spec.Labels, Labels);

  const swarm = await docker.swarmInspect();
  await docker.swarmUpdate({version: swarm.Version.Index, rotateWorkerToken: true, ...swarm.Spec});
  assert.notEqual((await docker.swarmInspect()).JoinTokens.Worker, swarm.JoinTokens.Worker);

  const secret = await docker.createSecret({Name: 'key', Data: 'eA=='});
  assert.deepEqual((await update(secret, {Labels}))[1].Spec.Labels, Labels);
  await secret.remove();

  for (const kib of [13, 100, 500]) {
    const Data = Buffer.alloc(kib << 10, 'a').toString('base64');
    const config = await docker.createConfig({Name: `config${kib}`, Data});
    assert.ok((await update(config, {Labels}))[1].Spec.Data === Data);
    await config.remove();
  }

  const Env = Array.from({length: 1280}, (_, index) => `SETTING_${index}=${'x'.repeat(50)}`);
  const TaskTemplate = {ContainerSpec: {Image: 'shoal/idle:1', Env}};
  const service = await docker.createService({Name: 'app', TaskTemplate, Mode: {Replicated: {Replicas: 0}}});
  const [response, updated] = await update(service, {TaskTemplate: {...TaskTemplate, ForceUpdate: 1}});
  assert.equal(response.Warnings, null);
  assert.deepEqual(updated.Spec.TaskTemplate.ContainerSpec.Env, Env);
  assert.deepEqual([updated.PreviousSpec, updated.Spec].map(spec => spec.TaskTemplate.ForceUpdate), [0, 1]);
  await service.remove();

  const container = await docker.createContainer({name: 'plain', Image: 'shoal/idle:1', Env});
  assert.equal((await container.inspect()).Name, '/plain');
  await container.remove();
}

main();
