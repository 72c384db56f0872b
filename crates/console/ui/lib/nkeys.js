// Reads credentials files and nkey seeds, and signs nonces with the browser's Ed25519. The seed never leaves the page.

import { toBase64 } from "../payload.js";

const BASE32 = "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
/** The first byte of a user's public key, which makes its text start with U. */
const USER_PREFIX = 20 << 3;
/** What precedes an Ed25519 seed in PKCS #8 (RFC 8410), the only form in which WebCrypto imports one. */
const PKCS8_HEAD = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/** Regroups numbers of `from` bits into numbers of `to` bits. @type {(values: number[], from: number, to: number) => number[]} */
function regroup(values, from, to) {
  const bits = values.map((value) => value.toString(2).padStart(from, "0")).join("");
  return (bits.match(new RegExp(`.{${to}}`, "g")) ?? []).map((group) => parseInt(group, 2));
}

/** Appends the CRC-16/XMODEM that ends every nkey. @param {number[]} bytes */
function withChecksum(bytes) {
  let crc = 0;
  for (const byte of bytes) {
    crc ^= byte << 8;
    for (let bit = 0; bit < 8; bit++) crc = ((crc << 1) ^ (crc & 0x8000 ? 0x1021 : 0)) & 0xffff;
  }
  return [...bytes, crc & 0xff, crc >> 8];
}

/** @typedef {{nkey: string, sign: (nonce: string) => Promise<string>}} Signer */

/** @type {(seed: string) => Promise<Signer>} */
async function signerOf(seed) {
  const bytes = regroup([...seed].map((letter) => BASE32.indexOf(letter)), 5, 8);
  if (String(withChecksum(bytes.slice(0, -2))) !== String(bytes)) throw new Error("The seed is damaged: its checksum is wrong.");
  if (!crypto.subtle) throw new Error("Browsers sign with an nkey only on https or localhost. Open the console there.");
  const pkcs8 = new Uint8Array([...PKCS8_HEAD, ...bytes.slice(2, -2)]);
  const load = (/** @type {boolean} */ isExtractable) => crypto.subtle.importKey("pkcs8", pkcs8, "Ed25519", isExtractable, ["sign"]);
  const readable = await load(true).catch(() => Promise.reject(new Error("This browser cannot sign with Ed25519.")));
  const { x = "" } = await crypto.subtle.exportKey("jwk", readable);
  const publicKey = [...atob(x.replaceAll("-", "+").replaceAll("_", "/"))].map((char) => char.charCodeAt(0));
  const key = await load(false);
  return {
    nkey: regroup(withChecksum([USER_PREFIX, ...publicKey]), 8, 5).map((digit) => BASE32[digit]).join(""),
    async sign(nonce) {
      const signature = await crypto.subtle.sign("Ed25519", key, new TextEncoder().encode(nonce));
      return toBase64(new Uint8Array(signature)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
    },
  };
}

/**
 * Finds a user JWT, a user's seed, or both in `text`.
 * @param {string} text
 * @returns {Promise<{jwt?: string, signer?: Signer}>}
 */
export async function readCredentials(text) {
  const words = text.split(/\s+/);
  const jwt = words.find((word) => /^eyJ[\w-]+\.[\w-]+\.[\w-]+$/.test(word));
  const seed = words.find((word) => /^SU[A-Z2-7]{56}$/.test(word));
  if (!jwt && !seed) throw new Error("This is neither a credentials file, nor a user's seed, nor a JWT.");
  return { jwt, signer: seed ? await signerOf(seed) : undefined };
}
