'use strict'
// Appends each line of its input to a topic, and prints all records of the topic:
//
//   node main.js HOST:PORT,HOST:PORT,... TOPIC [GROUP STORE]
//
// With a group, it is also a member of that, and appends an event to the store for each of its records.
// It continues when nodes fail and leaders change. Run `npm install` first.

const { createHash } = require('node:crypto')
const readline = require('node:readline')
const { EventService, GroupService, Nodes, Producer, consume, follow } = require('./client')

async function main () {
  if (![4, 6].includes(process.argv.length)) throw new Error('usage: node main.js HOST:PORT,HOST:PORT,... TOPIC [GROUP STORE]')
  const addresses = process.argv[2].split(',')
  const [topic, group, store] = process.argv.slice(3)

  follow(new Nodes(addresses), topic, record => {
    console.log(`${record.partition} ${record.offset} ${record.value}`)
  }).catch(fail)

  if (group) recordEvents(addresses, topic, group, store).then(() => process.exit(), fail)

  const producer = new Producer(new Nodes(addresses))
  for await (const line of readline.createInterface({ input: process.stdin })) {
    await producer.append(topic, { value: Buffer.from(line) })
  }
  process.exit()
}

function recordEvents (addresses, topic, group, store) {
  const events = new Nodes(addresses, EventService)
  const stop = new AbortController()
  for (const name of ['SIGINT', 'SIGTERM']) process.once(name, () => stop.abort())
  return consume(new Nodes(addresses, GroupService), { topic, group }, record => {
    const stream = `line-${record.partition}-${record.offset}`
    // A record that is delivered again gives the same id, so its event is stored once.
    const id = createHash('md5').update(stream).digest('hex')
    const event = { id, type: 'received', data: Buffer.from(JSON.stringify({ bytes: record.value?.length ?? 0 })) }
    return events.call('AppendEvents', { topic: store, stream, expectedVersion: -1, events: [event] })
  }, stop.signal)
}

function fail (error) {
  console.error(error.message)
  process.exit(1)
}

main().catch(fail)
